//! What the mesh of this datacenter needs to know of other ones: which services exist there, and
//! which certificates they have revoked.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_base::text::escape;
use serde::de::{DeserializeOwned, IgnoredAny};
use store::{
    access::{
        Caller, NOBODY,
        elsewhere::{MAX_HOSTS, Revoked},
    },
    manage::ops::CopyRevocations,
};
use tokio::time::{sleep, timeout};

use super::{error::ProxyConfigError, federation};
use crate::{federation::Datacenters, handle::AgentHandle, store_error::StoreError};

/// Time between two requests for the revocations of other datacenters.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for another datacenter's answer.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a GET request that does not block to another datacenter, and returns the parsed body.
pub(crate) async fn read_remote<T: DeserializeOwned>(
    handle: &AgentHandle,
    caller: &Caller,
    there: &str,
    target: &str,
) -> Result<T, ProxyConfigError> {
    let asked = Box::pin(federation::get(handle, caller, there, target.to_owned()));
    let answer = timeout(READ_TIMEOUT, asked).await;
    let (_, body) = answer.map_err(|_| StoreError::CutOff(there.to_owned()))??;
    Ok(body)
}

/// Whether another datacenter shows this agent's token for DNS an instance of `service`. Only then
/// does the service get a virtual IP here, so that made-up names cannot use up the addresses.
///
/// # Errors
/// Fails if the datacenter exists, but cannot be asked.
#[doc(hidden)]
pub async fn is_offered_in(
    handle: &AgentHandle,
    there: &str,
    service: &str,
) -> Result<bool, ProxyConfigError> {
    let caller = handle.access().dns_caller();
    // A service can also consist of only its sidecars.
    for kind in ["service", "connect"] {
        let path = format!("/v1/catalog/{kind}/{}", escape(service));
        match read_remote::<Vec<IgnoredAny>>(handle, &caller, there, &path).await {
            Ok(instances) if instances.is_empty() => {}
            Ok(_) => return Ok(true),
            Err(ProxyConfigError::Store(StoreError::NoDatacenter)) => break,
            Err(e) => return Err(e),
        }
    }
    Ok(false)
}

/// A number that identifies a list of revoked hosts, which are random numbers themselves.
#[doc(hidden)]
pub fn digest(hosts: &BTreeSet<u64>) -> u64 {
    hosts.iter().fold(0, |sum, host| sum.wrapping_add(*host))
}

/// Copies the revocations of all other datacenters into the Raft log while this server leads.
/// Never returns.
#[doc(hidden)]
pub async fn copy_revocations(handle: AgentHandle, all: Arc<Datacenters>) {
    // The digest of the last list that each datacenter has sent, once that list is stored.
    let mut stored = BTreeMap::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let leads = handle.view().lead().is_some_and(|(leader, _)| leader == handle.info.id);
        if !leads || !handle.access().is_controlled() || !handle.access().is_confirmed() {
            stored.clear();
            continue;
        }
        let removed = all.removed();
        let mut others = BTreeSet::from_iter(all.answered());
        others.extend(removed.iter().cloned());
        others.remove(&handle.info.label.as_str().to_ascii_lowercase());
        for there in others {
            if removed.contains(&there) {
                stored.remove(&there);
                store(&handle, &there, Revoked { is_removed: true, hosts: BTreeSet::new() }).await;
            } else if let Some(digest) = copy(&handle, &there, stored.get(&there).copied()).await {
                stored.insert(there, digest);
            }
        }
    }
}

/// Stores a datacenter's list of revoked hosts, unless it has the digest `known`. Returns the
/// digest of the stored list. A datacenter that is unreachable or too old keeps its last list.
async fn copy(handle: &AgentHandle, there: &str, known: Option<u64>) -> Option<u64> {
    let query = known.map(|digest| format!("?known={digest}")).unwrap_or_default();
    let path = format!("/v1/quorate/revoked{query}");
    let listed: Option<BTreeSet<u64>> =
        read_remote(handle, &Caller::new(NOBODY), there, &path).await.ok()?;
    let listed = listed?;
    let digest = digest(&listed);
    let hosts = merge(stored_copy(handle, there).hosts, listed);
    store(handle, there, Revoked { is_removed: false, hosts }).await.then_some(digest)
}

/// A revocation is never taken back, but the server that answers may lag behind. So the hosts that
/// its list lacks stay revoked for as long as there is room.
fn merge(mut known: BTreeSet<u64>, listed: BTreeSet<u64>) -> BTreeSet<u64> {
    known.extend(&listed);
    if known.len() <= MAX_HOSTS { known } else { listed.into_iter().take(MAX_HOSTS).collect() }
}

fn stored_copy(handle: &AgentHandle, there: &str) -> Revoked {
    let found = handle.access().with_book(|acls| acls.revoked_elsewhere().get(there).cloned());
    found.unwrap_or_default()
}

/// Writes a datacenter's revocations. Returns whether all of them are stored.
async fn store(handle: &AgentHandle, there: &str, revoked: Revoked) -> bool {
    if stored_copy(handle, there) == revoked {
        return true;
    }
    loop {
        let batch = CopyRevocations { datacenter: there.to_owned(), revoked: revoked.clone() };
        match handle.leader().run(&Caller::Anybody, batch).await {
            Ok(Ok(true)) => return true,
            Ok(Ok(false)) => {}
            Ok(Err(e)) => {
                tracing::warn!(
                    datacenter = %there, error = %e,
                    "the revoked hosts of {there} are not copied: {e}"
                );
                return false;
            }
            Err(_) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shorter_list_takes_no_revocation_back_until_there_is_no_room() {
        assert_eq!(merge([1, 2].into(), [2, 3].into()), [1, 2, 3].into());
        let full = BTreeSet::from_iter(10..10 + MAX_HOSTS as u64);
        assert_eq!(merge([1].into(), full.clone()), full);
        assert_eq!(merge(BTreeSet::new(), (0..20_000).collect()).len(), MAX_HOSTS);
    }
}
