//! The command line: its usage, errors and output.

mod demo;
mod encodings;
mod errors;
mod line_breaks;
mod service_commands;
mod usage;
mod warnings;
mod watch_tables;
