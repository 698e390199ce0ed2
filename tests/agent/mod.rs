//! One agent as a process: its addresses, files, signals, logs and HTTP server.

pub(crate) mod addresses;
mod damaged_files;
pub(crate) mod data_dir;
mod hostile_input;
mod http_server;
mod log_destinations;
mod packaging;
mod reload;
mod reverse_proxies;
mod settings;
mod signals;
mod watches;
