//! The console.

use std::{fs::File, io, os::windows::io::AsRawHandle as _, time::Duration};

use windows_sys::Win32::System::Console::{
    CONSOLE_SCREEN_BUFFER_INFO, ENABLE_VIRTUAL_TERMINAL_PROCESSING, GetConsoleMode,
    GetConsoleScreenBufferInfo, SetConsoleMode,
};

use super::check;
use crate::types::TerminalEvent;

const SIZE_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub fn has_terminal() -> bool {
    File::open("CONIN$").is_ok()
}

pub fn enable_escapes() -> bool {
    let out = io::stdout().as_raw_handle();
    let mut mode = 0;
    // SAFETY: both calls fail cleanly if the handle is not a console.
    unsafe {
        GetConsoleMode(out, &mut mode) != 0
            && SetConsoleMode(out, mode | ENABLE_VIRTUAL_TERMINAL_PROCESSING) != 0
    }
}

/// Does nothing, because Windows has no job control.
pub const fn suspend() {}

/// The console. Its echo need not be turned off, because it echoes keys only while they are read.
#[derive(Debug)]
pub struct Terminal(());

impl Terminal {
    pub fn open() -> Option<Self> {
        enable_escapes().then_some(Self(()))
    }

    pub fn size() -> Option<(usize, usize)> {
        let out = io::stdout().as_raw_handle();
        let mut info = CONSOLE_SCREEN_BUFFER_INFO::default();
        // SAFETY: the call fails cleanly if the handle is not a console.
        check(unsafe { GetConsoleScreenBufferInfo(out, &mut info) }).ok()?;
        let count = |first: i16, last: i16| usize::from(last.abs_diff(first)) + 1;
        let window = info.srWindow;
        Some((count(window.Left, window.Right), count(window.Top, window.Bottom)))
    }
}

#[derive(Debug)]
pub struct TerminalEvents(Option<(usize, usize)>);

impl TerminalEvents {
    pub fn catch() -> io::Result<Self> {
        Ok(Self(Terminal::size()))
    }

    pub async fn recv(&mut self) -> TerminalEvent {
        while Terminal::size() == self.0 {
            tokio::time::sleep(SIZE_POLL_INTERVAL).await;
        }
        self.0 = Terminal::size();
        TerminalEvent::Resized
    }
}
