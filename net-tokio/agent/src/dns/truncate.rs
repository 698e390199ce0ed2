//! Limits the size of a reply. Additional records are removed first, except for the addresses of
//! service instances. If answers have to be removed as well, the TC flag is set (RFC 2181 §9),
//! unless they are a random sample anyway. There is always space for the OPT record.

use std::net::IpAddr;

use hickory_proto::{
    ProtoError,
    op::{Edns, Metadata},
    rr::{RData, Record},
};
use hickory_server::{net::xfer::Protocol, zone_handler::Queries};
use quorate_catalog::dns::{PLAIN_UDP_BYTES, answer::Answer};

use super::encode::encode;

/// Largest UDP reply with EDNS. It is not fragmented on common networks, and limits the use of this
/// server for amplification attacks.
pub(super) const EDNS_UDP_BYTES: u16 = 1232;
/// Largest UDP reply to clients on the same host. It is the maximum UDP payload over IPv4.
const LOCAL_UDP_BYTES: u16 = 65_507;
/// Size of an OPT record without options.
const OPT_BYTES: u16 = 11;

fn opt_bytes(edns: &Edns) -> u16 {
    let options = edns.options().as_ref().iter().map(|(_, option)| 4 + option.len());
    options.fold(OPT_BYTES, u16::saturating_add)
}

/// The maximum size of a reply to `client` in bytes.
pub(super) fn limit_bytes(protocol: Protocol, client: IpAddr, edns_bytes: Option<u16>) -> u16 {
    let is_local = client.to_canonical().is_loopback();
    let most = if is_local { LOCAL_UDP_BYTES } else { EDNS_UDP_BYTES };
    match protocol {
        Protocol::Udp => edns_bytes.unwrap_or(0).clamp(PLAIN_UDP_BYTES, most),
        _ => u16::MAX,
    }
}

/// Removes records from `reply` until it fits into `limit` bytes.
pub(super) fn fit(
    reply: &mut Answer,
    metadata: &Metadata,
    queries: &Queries,
    edns: Option<&Edns>,
    limit: u16,
) -> Result<(), ProtoError> {
    let opt = edns.map_or(0, opt_bytes);
    if upper_bound(reply, queries) + usize::from(opt) <= usize::from(limit) {
        return Ok(());
    }
    let available = limit.saturating_sub(opt);
    // Encodes the first answers and additional records to see how many fit.
    let measure = |reply: &Answer, answers: usize, additionals: usize| {
        let written = encode(reply, answers, additionals, metadata, queries, None, available);
        written.map(|(header, _)| header)
    };
    let written = measure(reply, reply.answers.len(), reply.additionals.len())?;
    if !written.metadata.truncation {
        return Ok(());
    }
    let counts = written.counts;
    let mut answers = counts.answers.into();
    let authorities = counts.authorities.into();
    let is_cut = answers < reply.answers.len() || authorities < reply.authorities.len();
    let mut additionals = if is_cut { 0 } else { counts.additionals.into() };
    if addresses(reply, answers) > additionals {
        // As in Consul, an SRV record is left out together with its address. Bisect for the largest
        // number of instances that fit with their addresses.
        let mut fitting = 0;
        let mut too_many = answers + 1;
        while too_many - fitting > 1 {
            let middle = usize::midpoint(fitting, too_many);
            match measure(reply, middle, addresses(reply, middle))?.metadata.truncation {
                true => too_many = middle,
                false => fitting = middle,
            }
        }
        if fitting > 0 {
            answers = fitting;
            additionals = addresses(reply, fitting);
        }
    }
    if is_cut || answers < reply.answers.len() {
        reply.truncated |= !reply.is_sample || answers == 0;
    }
    reply.answers.truncate(answers);
    reply.authorities.truncate(authorities);
    reply.additionals.truncate(additionals);
    Ok(())
}

/// Counts the additional records that hold the addresses for the first `answers` SRV records. The
/// two sections are in the same order, but several SRV records can share an address record.
fn addresses(reply: &Answer, answers: usize) -> usize {
    reply.answers[..answers].iter().fold(0, |found, answer| match &answer.data {
        RData::SRV(srv) if reply.additionals.get(found).is_some_and(|a| a.name == srv.target) => {
            found + 1
        }
        _ => found,
    })
}

/// An upper limit for the size of the reply without its OPT record. It avoids encoding small
/// replies twice.
fn upper_bound(reply: &Answer, queries: &Queries) -> usize {
    let record = |r: &Record| {
        let data = match &r.data {
            RData::A(_) | RData::AAAA(_) => 16,
            RData::TXT(t) => t.txt_data.iter().map(|s| s.len() + 1).sum(),
            RData::SOA(s) => s.mname.len() + s.rname.len() + 22,
            RData::NS(n) => n.0.len() + 1,
            RData::PTR(n) => n.0.len() + 1,
            RData::SRV(s) => s.target.len() + 7,
            // The size of other types is unknown, so force the caller to measure by encoding.
            _ => usize::from(u16::MAX),
        };
        r.name.len() + 11 + data
    };
    let sections = [&reply.answers, &reply.authorities, &reply.additionals];
    let records: usize = sections.iter().flat_map(|s| s.iter()).map(record).sum();
    12 + queries.as_bytes().len() + records
}
