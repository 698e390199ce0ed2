//! Service discovery: registration, the catalog, DNS and prepared queries.

mod catalog;
mod dns;
mod large_responses;
mod named_ports;
mod outages;
mod prepared_queries;
mod registration;
mod suggest;
