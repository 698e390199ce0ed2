//! Forwards DNS queries to other datacenters, and caches their answers for outages.

use std::{sync::Mutex, time::Duration};

use hickory_proto::{
    op::{Message, ResponseCode},
    rr::RecordType,
};
use hickory_server::{net::xfer::Protocol, server::Request};
use quorate_base::cache::{BoundedCache, Capacity};
use quorate_catalog::dns::{
    answer::Answer,
    zone::{AnswerSettings, Zone},
};
use quorate_host::sync::Lock as _;
use serde_json::{Value, json};
use store::{access::Caller, prepared::Prepared};
use tokio::time::{Instant, timeout};

use super::responder::forwarded;
use crate::{
    handle::AgentHandle,
    rpc::message::{Asked, Replied},
    store_error::StoreError,
};

/// Limits of the cache for other datacenters' answers. Each answer counts with its packet size.
const CAPACITY: Capacity = Capacity {
    entries: 4096,
    bytes: 16 << 20,
    idle: Duration::from_secs(600),
    what: "DNS answers of other datacenters",
    consequence: "further names fail while their datacenter is unreachable",
};

/// The cache key: the datacenter, the queried name in lower case, the record type, and the token of
/// a [`Lookup::caller`].
type Key = (String, String, RecordType, Option<String>);

/// A DNS query that other datacenters may have to answer.
#[derive(Clone, Copy)]
pub(super) struct Lookup<'a> {
    pub(super) zone: &'a Zone,
    pub(super) request: &'a Request,
    /// The caller of a query that was forwarded to this agent. It must get neither this agent's DNS
    /// token, nor the cached answers of other callers.
    pub(super) caller: Option<&'a Caller>,
}

/// Time for which the list of datacenters is cached.
const DATACENTERS_TTL: Duration = Duration::from_secs(10);
/// Time limit for fetching the list of datacenters.
const DATACENTERS_TIMEOUT: Duration = Duration::from_secs(1);

/// The JSON field in which a forwarded query carries the DNS settings of the forwarding agent.
const SETTINGS: &str = "AgentSettings";

/// Builds the JSON that accompanies a DNS query to another datacenter: the prepared query, if any,
/// and this agent's DNS settings, which version 0.5 ignores. Without a prepared query, `ID` is
/// `null`, so that no version can parse the JSON as one.
fn details(prepared: Option<&Prepared>, zone: &Zone) -> String {
    let mut all = prepared.map_or_else(|| json!({ "ID": null }), |query| json!(query));
    all[SETTINGS] = json!(zone.answer_settings());
    all.to_string()
}

/// The DNS settings in the JSON from [`details`]. `None` if the sender runs version 0.5.
pub(super) fn settings_in(details: &str) -> Option<AnswerSettings> {
    let mut all: Value = serde_json::from_str(details).ok()?;
    serde_json::from_value(all.get_mut(SETTINGS)?.take()).ok()
}

#[derive(Debug)]
pub(super) struct RemoteDatacenters {
    /// The last answers of other datacenters, which are served while those are unreachable.
    answers: Mutex<BoundedCache<Key, (Instant, Answer)>>,
    names: Mutex<Option<(Instant, Vec<String>)>>,
}

impl Default for RemoteDatacenters {
    fn default() -> Self {
        Self { answers: Mutex::new(BoundedCache::new(&CAPACITY)), names: Mutex::default() }
    }
}

impl RemoteDatacenters {
    /// Whether a datacenter with this name exists. `false` if no server answers in time.
    pub(super) async fn knows(&self, handle: &AgentHandle, name: &str) -> bool {
        let is_in = |all: &[String]| all.iter().any(|known| known.eq_ignore_ascii_case(name));
        if let Some((then, all)) = &*self.names.locked()
            && then.elapsed() < DATACENTERS_TTL
        {
            return is_in(all);
        }
        let all = timeout(DATACENTERS_TIMEOUT, handle.federation().datacenter_names()).await;
        is_in(&self.names.locked().insert((Instant::now(), all.unwrap_or_default())).1)
    }

    /// Forwards a DNS query to `datacenter`. Returns the answer and whether the datacenter was
    /// unreachable, or `None` if it is unknown. For an unreachable datacenter, the answer is the
    /// cached one, or SERVFAIL if none is within the maximum age that `zone` sets.
    pub(super) async fn ask(
        &self,
        handle: &AgentHandle,
        Lookup { zone, request, caller }: Lookup<'_>,
        datacenter: &str,
        prepared: Option<&Prepared>,
    ) -> Option<(Answer, bool)> {
        let max_age = zone.config.max_age();
        let query = request.queries.queries().first()?.original();
        let name = query.name().to_lowercase().to_ascii();
        let token = caller.map(|caller| caller.secret().to_owned());
        let token_bytes = token.as_ref().map_or(0, String::len);
        let key = (datacenter.to_owned(), name, query.query_type(), token);
        let is_tcp = request.protocol() != Protocol::Udp;
        let prepared = details(prepared, zone);
        let query = request.as_slice().to_vec().into();
        let is_outside = handle.info.translates;
        let asked = Asked::Dns { query, is_tcp, prepared, is_outside };
        let caller = caller.cloned().unwrap_or_else(|| handle.access().dns_caller());
        let known = || self.answers.locked();
        let failed = || Answer::bare(ResponseCode::ServFail);
        match handle.pass_as(&caller, datacenter, asked).await {
            Ok(Replied::Dns(packet)) => {
                let answer = Message::from_vec(&packet).ok().map_or_else(failed, forwarded);
                if answer.code != ResponseCode::ServFail && !max_age.is_zero() {
                    let bytes = packet.len() + token_bytes;
                    known().insert(key, (Instant::now(), answer.clone()), bytes);
                }
                Some((answer, false))
            }
            Err(StoreError::NoDatacenter) => None,
            _ => {
                let last = known().get(&key).filter(|(then, _)| then.elapsed() <= max_age).cloned();
                Some((last.map_or_else(failed, |(_, answer)| answer), true))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn up_to_4096_answers_and_16_mib_are_kept_until_they_are_idle() {
        let key = |n: usize| ("dc2".to_owned(), n.to_string(), RecordType::A, None);
        let answer = || (Instant::now(), Answer::bare(ResponseCode::NoError));
        for (count, bytes) in [(4096, 100), (512, 32 << 10)] {
            let mut answers = RemoteDatacenters::default().answers.into_inner().unwrap();
            assert!((0..count).all(|n| answers.insert(key(n), answer(), bytes)));
            tokio::time::advance(Duration::from_secs(599)).await;
            assert!(!answers.insert(key(count), answer(), 1));
            assert!((1..count).all(|n| answers.get(&key(n)).is_some()));
            tokio::time::advance(Duration::from_secs(1)).await;
            assert!(answers.insert(key(count), answer(), 1));
            assert!((0..=count).all(|n| answers.get(&key(n)).is_some() == (n > 0)));
        }
    }
}
