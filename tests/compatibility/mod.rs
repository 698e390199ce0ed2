//! What Consul's clients and earlier releases of quorate depend on.

mod newer_clients;
mod output_formats;
mod protocol_versions;
mod recorded_answers;
mod released_data;
