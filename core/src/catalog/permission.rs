//! The rule that says which of its records an agent may announce.
//!
//! An agent's credential and grants are among its records. So the answer depends only on these
//! records and on the [`Verifier`], and not on the member list, which is empty after a restart.

use alloc::{collections::BTreeSet, string::String, vec, vec::Vec};

use super::{Grant, MAX_GRANTS, MAX_RECORDS, RecordKey, RecordKind, RecordRef, set::OVERHEAD};
use crate::{
    identity::NodeId,
    signed::{Credential, PublicKey, Reason, Subject, Terms, Verifier},
};

/// Maximum number of refusals that are reported for one version of an agent's records, so that they
/// do not displace those about other agents.
const MAX_REPORTED: usize = 4;

/// The bytes that the records of one agent may take in an enforcing cluster, given the limit of the
/// whole catalog.
pub const fn quota(catalog_bytes: usize) -> usize {
    catalog_bytes / 8
}

/// Number of tags that the instances of one agent may have together, unless the limit of the
/// catalog is raised. A tag takes two bytes of the [`quota`], but a hundred times as much in the
/// index of every agent.
const MAX_TAGS: usize = 65_536;

/// A raised [`quota`] allows one tag for this many bytes.
const BYTES_PER_TAG: usize = 512;

pub(crate) fn tag_quota(catalog_bytes: usize) -> usize {
    MAX_TAGS.max(quota(catalog_bytes) / BYTES_PER_TAG)
}

/// What a record counts against the [`tag_quota`]. An instance begins with its service's name and
/// its list of tags.
fn tag_count(record: &RecordRef<'_>) -> usize {
    if record.kind != RecordKind::SERVICE {
        return 0;
    }
    let (_name, tags): (&[u8], usize) = postcard::from_bytes(record.body).unwrap_or_default();
    tags.min(record.body.len())
}

/// Whether `all` records of an agent have more tags than lookups show under enforcement.
pub(super) fn has_too_many_tags(all: &[RecordRef<'_>], catalog_bytes: usize) -> bool {
    all.iter().map(tag_count).sum::<usize>() > tag_quota(catalog_bytes)
}

/// What an agent needs in order to announce a service instance or a check.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Needs {
    /// Permission for each of these services.
    Services(Vec<String>),
    /// Whatever the agent's instance with this ID needs.
    Instance(String),
    /// Nothing, because the record concerns only the agent's own node.
    Node,
    /// The body is invalid, so no permission suffices.
    Unreadable,
}

/// Reads from the kind, ID and body of a service or check what its owner needs.
pub type Reader = fn(RecordKind, &str, &[u8]) -> Needs;

/// The default [`Reader`]. The first field of a service is its name, and the second field of a
/// check is the ID of its instance.
pub(super) fn read_first_fields(kind: RecordKind, _: &str, body: &[u8]) -> Needs {
    let needs = if kind == RecordKind::SERVICE {
        postcard::from_bytes(body).map(|name| Needs::Services(vec![name]))
    } else {
        postcard::from_bytes::<(&[u8], String)>(body).map(|(_, id)| Needs::Instance(id))
    };
    needs.unwrap_or(Needs::Unreadable)
}

/// The records of an agent that lookups must not show.
#[derive(Debug, Default)]
pub(super) struct Withheld {
    pub(super) keys: BTreeSet<RecordKey>,
    /// The first few causes.
    pub(super) causes: BTreeSet<(Subject, Reason)>,
}

/// All records of an agent, with the credential that is among them.
pub(super) struct Announced<'a> {
    /// The records, sorted by key.
    all: &'a [RecordRef<'a>],
    credential: Credential,
}

fn find<'a>(all: &[RecordRef<'a>], kind: RecordKind, id: &str) -> Option<&'a [u8]> {
    let at = all.binary_search_by_key(&(kind, id), |record| record.place()).ok()?;
    Some(all[at].body)
}

impl<'a> Announced<'a> {
    /// Finds the owner's credential. No signature is checked yet.
    pub(super) fn new(owner: NodeId, all: &'a [RecordRef<'a>]) -> Result<Self, Reason> {
        let body = find(all, RecordKind::CREDENTIAL, "").ok_or(Reason::Unsigned)?;
        let credential = Credential::decode(body).ok_or(Reason::Forged)?;
        let grants = all.iter().rev().take_while(|record| record.kind >= RecordKind::GRANT);
        let grants = grants.filter(|record| record.kind == RecordKind::GRANT).count();
        if credential.terms.id != owner || grants > MAX_GRANTS {
            return Err(Reason::Forged);
        }
        Ok(Self { all, credential })
    }

    pub(super) const fn terms(&self) -> &Terms {
        &self.credential.terms
    }

    /// Checks that the authority has issued the credential and the grants, except for those that
    /// are among the `verified` records.
    pub(super) fn check_issuer(
        &self,
        authority: &PublicKey,
        verified: &[RecordRef<'_>],
    ) -> Result<(), Reason> {
        // The credential sorts last, and is checked first because anybody can copy grants.
        for record in self.all.iter().rev().filter(|record| record.kind.is_permit()) {
            if find(verified, record.kind, record.id) == Some(record.body) {
                continue;
            }
            let is_issued = if record.kind == RecordKind::GRANT {
                Grant::decode(record.body).is_some_and(|grant| grant.verify(authority))
            } else {
                record.id.is_empty() && self.credential.is_issued_by(authority)
            };
            if !is_issued {
                return Err(Reason::Forged);
            }
        }
        Ok(())
    }

    /// Checks that an enforcing catalog of at most `limit` bytes may store these records.
    pub(super) fn check_storable(&self, verifier: &Verifier, limit: usize) -> Result<(), Reason> {
        if verifier.is_revoked(self.terms().id, &self.terms().identity()) {
            return Err(Reason::Revoked);
        }
        let bytes: usize = self.all.iter().map(|r| OVERHEAD + r.id.len() + r.body.len()).sum();
        if bytes > quota(limit) || self.all.len() > MAX_RECORDS {
            Err(Reason::Quota)
        } else {
            Ok(())
        }
    }

    fn allows(&self, verifier: &Verifier, service: &str) -> bool {
        if verifier.allows(self.terms(), service) {
            return true;
        }
        let grant = find(self.all, RecordKind::GRANT, &service.to_ascii_lowercase());
        grant.and_then(Grant::decode).is_some_and(|g| g.allows(verifier, self.terms(), service))
    }

    /// Why the agent may not announce a record. A check has no such cause of its own.
    pub(super) fn objection(
        &self,
        verifier: &Verifier,
        reader: Reader,
        record: RecordRef<'_>,
    ) -> Option<(Subject, Reason)> {
        match record.kind {
            RecordKind::SERVICE => {
                let Needs::Services(names) = reader(record.kind, record.id, record.body) else {
                    return Some((Subject::Records, Reason::NotAllowed));
                };
                let denied = names.iter().find(|name| !self.allows(verifier, name))?;
                let shown = denied.chars().take(RecordKey::MAX_ID).collect();
                Some((Subject::Service(shown), Reason::NotAllowed))
            }
            kind if kind.is_of_servers() && !self.terms().is_server => {
                Some((Subject::Records, Reason::NotServer))
            }
            _ => None,
        }
    }

    /// The records that the agent may not announce, with the checks of such instances.
    pub(super) fn withheld(&self, verifier: &Verifier, reader: Reader, limit: usize) -> Withheld {
        let mut tags_left = tag_quota(limit);
        let mut withheld = Withheld::default();
        // Instances sort before checks, so those that are withheld are known in time.
        for record in self.all {
            let mut cause = self.objection(verifier, reader, *record);
            if cause.is_none() {
                match tags_left.checked_sub(tag_count(record)) {
                    Some(left) => tags_left = left,
                    None => cause = Some((Subject::Records, Reason::Quota)),
                }
            }
            if let Some(cause) = cause {
                withheld.keys.insert(record.to_key());
                if withheld.causes.len() < MAX_REPORTED {
                    withheld.causes.insert(cause);
                }
            } else if record.kind == RecordKind::CHECK
                && !withheld.keys.is_empty()
                && let Needs::Instance(id) = reader(record.kind, record.id, record.body)
                && RecordKey::service(&id).is_ok_and(|key| withheld.keys.contains(&key))
            {
                withheld.keys.insert(record.to_key());
            }
        }
        withheld
    }
}
