//! Tests of migrating from Consul: by restoring a snapshot, or live, while Consul keeps running.

mod import;
mod preflight;
mod prepared_host;
