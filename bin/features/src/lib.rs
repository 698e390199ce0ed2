//! Cargo compiles a dependency again if its features differ. As a default member of the workspace,
//! this package gives the dependencies of `cargo run` the features that tests and the simulator
//! add. `--package quorate` and `cargo install` leave it out. `tests/tidy/features.rs` says what
//! belongs into its manifest.
