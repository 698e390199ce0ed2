//! The manual: its tutorials work, and its reference pages agree with the code.

mod consul_tutorial;
mod reference;
mod sidebar;
mod tours;
