//! `sim-mutants FILE... [FILE:FUNCTION...]` rewrites each `FILE` in place with all its mutants,
//! except in each named `FUNCTION`. It prints one line for each mutant. See
//! `docs/internals/mutation.md`.
#![forbid(unsafe_code)]

mod instrument;
mod syntax;
#[cfg(test)]
mod tests;

use std::{env, error::Error, fs, process::ExitCode};

use instrument::{Mutant, instrument};

fn rewrite(file: &str, skipped: &[&str]) -> Result<(), Box<dyn Error>> {
    let (code, mutants) = instrument(file, &fs::read_to_string(file)?, skipped)?;
    for Mutant { id, line, function, function_lines: (first, last), kind, text } in mutants {
        println!("{id:012x}\t{file}\t{line}\t{function}\t{first}\t{last}\t{kind}\t{text}");
    }
    Ok(fs::write(file, code)?)
}

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    for file in arguments.iter().filter(|argument| !argument.contains(':')) {
        let functions = arguments.iter().filter_map(|argument| argument.split_once(':'));
        let skipped: Vec<&str> = functions.filter(|f| f.0 == file).map(|f| f.1).collect();
        if let Err(e) = rewrite(file, &skipped) {
            eprintln!("{file}: {e}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
