//! Moving a cluster from Consul, by snapshot or while it runs.

mod import;
mod preflight;
mod prepared_host;
