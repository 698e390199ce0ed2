//! Limits that several kinds of input share. `docs/limits.md` lists all limits.

use std::collections::BTreeMap;

use siphasher::sip::SipHasher13;

/// Maximum length of a text for people, such as a description, in bytes.
pub const MAX_DESCRIPTION_BYTES: usize = 4096;
/// Maximum length of the name of a service or a prepared query, in bytes.
pub const MAX_NAME_BYTES: usize = 512;
/// Maximum number of datacenters that one request or prepared query can fail over to.
pub const MAX_FAILOVER_DATACENTERS: usize = 256;
/// Maximum length of a DNS name (RFC 1035).
const MAX_DNS_NAME_BYTES: usize = 253;
/// Maximum length of all names in a certificate. TLS libraries refuse large handshakes.
const MAX_CERTIFICATE_NAMES_BYTES: usize = 16 << 10;

/// Checks the length of a text. `what` names it in the error.
///
/// # Errors
/// It has more than `limit` bytes.
pub fn check_length(what: &str, text: &str, limit: usize) -> Result<(), String> {
    match text.len() {
        bytes if bytes > limit => Err(format!("{what} has {bytes} bytes; the limit is {limit}")),
        _ => Ok(()),
    }
}

/// Checks the length of a list of failover datacenters. `what` names it in the error.
///
/// # Errors
/// It has too many.
pub fn check_failover(what: &str, count: usize) -> Result<(), String> {
    if count > MAX_FAILOVER_DATACENTERS {
        let limit = MAX_FAILOVER_DATACENTERS;
        return Err(format!("{what} has {count} datacenters; the limit is {limit}"));
    }
    Ok(())
}

/// Checks the DNS names and IP addresses of a certificate.
///
/// # Errors
/// One of them is too long, or all of them together are.
pub fn check_certificate_names(names: &[String]) -> Result<(), String> {
    let check = |name: &String| check_length("a name in the certificate", name, MAX_DNS_NAME_BYTES);
    names.iter().try_for_each(check)?;
    check_length("the list of names", &names.concat(), MAX_CERTIFICATE_NAMES_BYTES)
        .map_err(|e| format!("{e}; use several certificates, or a wildcard"))
}

/// The size of the stored records of each kind, such as `token`.
#[derive(Debug, Default)]
pub(crate) struct Usage(BTreeMap<String, KindUsage>);

#[derive(Debug, Default)]
struct KindUsage {
    total: usize,
    /// The size of each record, by the hash of its ID.
    sizes: BTreeMap<u64, usize>,
}

impl Usage {
    /// Notes the size of a record. 0: it was deleted.
    pub(crate) fn set(&mut self, kind: &str, id: &str, bytes: usize) {
        let usage = self.0.entry(kind.to_owned()).or_default();
        let hash = SipHasher13::new().hash(id.as_bytes());
        let old = match bytes {
            0 => usage.sizes.remove(&hash),
            _ => usage.sizes.insert(hash, bytes),
        };
        usage.total = usage.total + bytes - old.unwrap_or(0);
    }

    /// The size of all records of a kind, in bytes.
    pub(crate) fn of(&self, kind: &str) -> usize {
        self.0.get(kind).map_or(0, |usage| usage.total)
    }
}
