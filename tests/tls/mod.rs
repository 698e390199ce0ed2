//! Certificates of agents and services, and the CAs that sign them.

mod acme;
mod certificate_files;
mod renewal;
pub(crate) mod service_ca;
pub(crate) mod verification;
