//! Nodes in the format of Consul's catalog, and the parameters that select them.

use std::{borrow::Cow, collections::BTreeMap};

use quorate_catalog::{
    locality::Locality,
    view::{Member, Status, View},
};
use serde::{Serialize, Serializer};
use store::names::order;

use crate::{budget::LOOKUP, call::Call, ownership::registered_by_name};

/// The metadata of a member as a JSON object.
#[derive(Debug)]
pub(crate) struct MetaJson<'a>(pub(crate) &'a Member);

impl Serialize for MetaJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_map(self.0.meta())
    }
}

/// A member's `TaggedAddresses`: `lan` and `wan`, and their variants for IPv4 and IPv6.
fn agent_addresses(m: &Member) -> BTreeMap<&str, Cow<'_, str>> {
    let usual = m.record.addr.ip();
    let mut all = BTreeMap::new();
    for (ip, lan, wan) in [
        (Some(usual), "lan", "wan"),
        (m.ip_of(true), "lan_ipv4", "wan_ipv4"),
        (m.ip_of(false), "lan_ipv6", "wan_ipv6"),
    ] {
        let Some(ip) = ip else { continue };
        let outside = if ip.is_ipv4() == usual.is_ipv4() { m.outside() } else { None };
        all.insert(lan, Cow::Owned(ip.to_string()));
        all.insert(wan, outside.map_or_else(|| Cow::Owned(ip.to_string()), Cow::Borrowed));
    }
    all
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NodeJson<'a> {
    #[serde(rename = "ID")]
    pub(crate) id: Cow<'a, str>,
    pub(crate) node: &'a str,
    pub(crate) address: String,
    pub(crate) datacenter: &'a str,
    pub(crate) tagged_addresses: Option<BTreeMap<&'a str, Cow<'a, str>>>,
    pub(crate) meta: Option<MetaJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    locality: Option<Locality>,
    create_index: u64,
    pub(crate) modify_index: u64,
}

impl<'a> NodeJson<'a> {
    pub(crate) fn new(view: &'a View, m: &'a Member) -> Self {
        let (id, tagged_addresses) = match &m.external {
            Some(node) => {
                let given = node.tagged_addresses.iter().map(|(k, v)| (k.as_str(), Cow::from(v)));
                let given = Some(BTreeMap::from_iter(given)).filter(|all| !all.is_empty());
                (Cow::from(&node.id), given)
            }
            None => (Cow::from(m.record.id.to_string()), Some(agent_addresses(m))),
        };
        Self {
            id,
            node: m.record.name.as_str(),
            address: m.address(),
            datacenter: view.label.as_str(),
            tagged_addresses,
            meta: (m.external.is_none() || !m.record.meta.is_empty()).then_some(MetaJson(m)),
            locality: m.locality(),
            create_index: m.create_index,
            modify_index: m.modify_index,
        }
    }
}

/// The member whose name is in the path, if the caller may see it.
pub(crate) fn requested<'a>(view: &'a View, call: &Call<'_>) -> Option<&'a Member> {
    requested_by(view, call, call.param)
}

/// The member with this name, if the caller may see it.
pub(crate) fn requested_by<'a>(view: &'a View, call: &Call<'_>, name: &str) -> Option<&'a Member> {
    let found = registered_by_name(view, name);
    found.filter(|m| call.sees_node(m.record.name.as_str()))
}

/// The parameters that select nodes and sort them.
pub(crate) struct NodeSelector<'a> {
    call: Call<'a>,
    meta: Vec<(&'a str, &'a str)>,
    is_near: bool,
}

impl<'a> NodeSelector<'a> {
    pub(crate) fn new(call: &Call<'a>) -> Self {
        let pair = |v: &'a str| v.split_once(':').unwrap_or((v, ""));
        let meta = call.query.all("node-meta").map(pair).collect();
        Self { call: *call, meta, is_near: call.query.get("near").is_some() }
    }

    /// Whether a member is in the catalog, and matches every parameter `?node-meta=key:value`.
    pub(crate) fn matches(&self, m: &Member) -> bool {
        m.status != Status::Left
            && self.meta.iter().all(|(key, value)| m.meta().any(|known| known == (*key, *value)))
    }

    /// Whether all nodes are selected.
    pub(crate) const fn are_all(&self) -> bool {
        self.meta.is_empty()
    }

    /// Sorts `all` by node name, or with `?near` by the order of the nodes in `view`, which is then
    /// sorted by distance. The sort is stable.
    pub(crate) fn sort<T>(&self, view: &View, all: &mut [(&Member, T)]) {
        all.sort_by(|(a, _), (b, _)| order(a.record.name.as_str(), b.record.name.as_str()));
        if self.is_near {
            all.sort_by_cached_key(|(m, _)| view.place(m.record.id));
        }
    }

    /// The selected members that the caller may see, sorted. The iterator ends early if the
    /// request's budget runs out.
    pub(crate) fn list(self, view: &View) -> impl Iterator<Item = &Member> {
        let mut all = Vec::new();
        if self.call.spend(view.node_count() * LOOKUP) {
            let sees = |m: &&Member| self.matches(m) && self.call.sees_node(m.record.name.as_str());
            all.extend(view.nodes().filter(sees).map(|m| (m, ())));
            self.sort(view, &mut all);
        }
        all.into_iter().map(|(m, ())| m).take_while(move |_| self.call.goes_on())
    }
}
