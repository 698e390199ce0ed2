//! Standard output. If the reader closes the pipe (`| head`), the program exits quietly with the
//! code that a shell shows for SIGPIPE.

use std::{
    io::{self, BufWriter, Write},
    process,
};

use super::Error;

/// The exit code that a shell shows for SIGPIPE: 128 plus the signal number 13.
const NOBODY_READS: i32 = 141;

/// Writes text. Errors other than a closed pipe are printed and end the program.
pub(super) fn put(text: &str) {
    let mut out = io::stdout().lock();
    if let Err(e) = seen(out.write_all(text.as_bytes()).and_then(|()| out.flush())) {
        eprintln!("sim: {e}");
        process::exit(2);
    }
}

pub(super) fn print_lines(mut lines: impl Iterator<Item = String>) -> Result<(), Error> {
    let mut out = BufWriter::new(io::stdout().lock());
    seen(lines.try_for_each(|line| writeln!(out, "{line}")).and_then(|()| out.flush()))
}

fn seen(written: io::Result<()>) -> Result<(), Error> {
    match written {
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => process::exit(NOBODY_READS),
        result => result.map_err(|e| format!("cannot write to standard output: {e}")),
    }
}
