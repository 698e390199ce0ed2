//! Gives services their virtual addresses.

use super::{
    operation::{Handled, commit},
    request::{Managed, PlanContext, put},
};
use crate::state::own::{ADDRESS_GUARD, key};

/// Maximum number of virtual IPs. Beyond it, the oldest one is released. If its service still
/// exists, it asks again and gets the same address.
const MAX_ADDRESSES: usize = 20_000;

/// Assigns a virtual IP to a service, unless it has one. Only agents send this request.
pub(super) fn give(cx: &PlanContext<'_>, service: &str) -> Handled<bool> {
    let name = service.to_ascii_lowercase();
    let known = cx.acls.addresses();
    if known.of(&name).is_some() {
        return commit(Vec::new());
    }
    let address = known.free(&name).ok_or_else(|| Managed::failed("no address is free"))?;
    // Two concurrent requests could pick the same address. So each does a check-and-set on a guard
    // record, of which there is one for each last byte of an address, and the loser picks again.
    // The guard's value is the service name, because an unchanged value would keep its index.
    let guard = cx.put("address", &format!("{ADDRESS_GUARD}{}", address.octets()[3]), &[&name]);
    let mut ops = vec![put(key("address", &name), &address, None), guard];
    if known.all().len() >= MAX_ADDRESSES {
        let age = |name: &&String| cx.entry("address", name).map(|entry| entry.create_index);
        if let Some(oldest) = known.all().keys().min_by_key(age) {
            ops.extend(cx.evict("address", oldest));
        }
    }
    commit(ops)
}
