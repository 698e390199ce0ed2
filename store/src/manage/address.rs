//! Gives services their virtual addresses.

use super::{
    operation::{Handled, commit},
    request::{Managed, PlanContext, delete, put},
};
use crate::state::own::key;

/// Most addresses. If there are more, the oldest one is forgotten. A service that still exists then
/// asks again, and gets the same one.
const MAX_ADDRESSES: usize = 20_000;

/// Gives a service an address, unless it has one. Only agents ask for that.
pub(super) fn give(cx: &PlanContext<'_>, service: &str) -> Handled<bool> {
    let (name, known) = (service.to_ascii_lowercase(), cx.acls.addresses());
    if known.of(&name).is_some() {
        return commit(Vec::new());
    }
    let address = known.free(&name).ok_or_else(|| Managed::failed("no address is free"))?;
    // Two requests at the same time must not take one address, so both change this entry.
    let latest = cx.put("address", "", &());
    let mut ops = vec![put(key("address", &name), &address, None), latest];
    if known.all().len() >= MAX_ADDRESSES {
        let age = |name: &&String| cx.entry("address", name).map(|entry| entry.create_index);
        ops.extend(known.all().keys().min_by_key(age).map(|name| delete(key("address", name))));
    }
    commit(ops)
}
