//! The binary `quorate`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    let words: Result<Vec<String>, _> =
        std::env::args_os().skip(1).map(std::ffi::OsString::into_string).collect();
    match words {
        Ok(words) => quorate::run(&words),
        Err(word) => {
            eprintln!("Error: the argument {word:?} is not valid UTF-8");
            ExitCode::from(1)
        }
    }
}
