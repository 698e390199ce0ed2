//! The terminal at standard output. Only CLI commands use it, so it is never simulated.

pub use crate::{
    sys::{Terminal, TerminalEvents, enable_escapes, has_terminal, suspend},
    types::TerminalEvent,
};
