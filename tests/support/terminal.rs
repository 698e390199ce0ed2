//! Pseudo-terminals, for commands whose output depends on having one.

use std::{
    fs::File,
    io::Read as _,
    process::{Command, Stdio},
};

use rustix::{
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{Winsize, tcsetwinsize},
};

use super::binary;

/// Opens a terminal with so many columns and lines. Returns the side that a test reads, and the
/// side that a command writes to.
pub(crate) fn open(size: (u16, u16)) -> (File, File) {
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
    grantpt(&terminal).expect("its rights");
    unlockpt(&terminal).expect("its other side");
    let name = ptsname(&terminal, Vec::new()).expect("its name");
    let name = name.to_str().expect("a path");
    let inside = File::options().read(true).write(true).open(name).expect("the other side");
    let terminal = File::from(terminal);
    resize(&terminal, size);
    (terminal, inside)
}

pub(crate) fn resize(terminal: &File, (ws_col, ws_row): (u16, u16)) {
    let size = Winsize { ws_col, ws_row, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(terminal, size).expect("a size");
}

/// Runs a command at a terminal of 60 columns. Returns its exit code, and all that it has shown.
pub(crate) fn run(words: &[&str], variables: &[(&str, &str)]) -> (Option<i32>, String) {
    let (mut terminal, inside) = open((60, 24));
    let mut child = Command::new(binary::path())
        .args(words)
        .env("TERM", "xterm")
        .env_remove("NO_COLOR")
        .envs(variables.iter().copied())
        .stdin(Stdio::null())
        .stderr(inside.try_clone().expect("a copy"))
        .stdout(inside)
        .spawn()
        .expect("the command");
    let mut shown = Vec::new();
    // Linux ends the output with an error once the command has closed its side.
    let _ = terminal.read_to_end(&mut shown);
    let code = child.wait().expect("its end").code();
    (code, String::from_utf8_lossy(&shown).replace("\r\n", "\n"))
}
