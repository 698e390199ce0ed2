//! Turns the enforcement of host policies on and off.

use super::registry::records;
use crate::{
    access::enforcement::{PREFIX, Settings},
    manage::{
        operation::{Handled, commit},
        request::{Managed, PlanContext, put},
    },
};

/// Stores the switch. A cluster without enrolled hosts has none, because it would refuse everybody.
pub(in crate::manage) fn set(cx: &PlanContext<'_>, is_enforced: bool) -> Handled<bool> {
    if records(cx.state).next().is_none() && !cx.acls.enforces_hosts() {
        return Err(Managed::wrong("only a cluster from 'quorate init' can enforce host policies"));
    }
    commit(vec![put(PREFIX.into(), &Settings { is_enforced }, cx.state.own().get(PREFIX))])
}
