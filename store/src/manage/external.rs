//! Writes and lists external nodes, which are catalog nodes without an agent. The leader's agent
//! has checked the ACLs for a client's write, because the store cannot decode catalog records.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::catalog::{RecordKey, Records, SharedRecord};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{
    operation::{Handled, Step},
    request::{Managed, PlanContext},
};
use crate::{
    encoding::{decode, encode},
    state::external::{self, ExternalChange, Verdict},
};

/// A value that appears in JSON as a Base64 string of its postcard encoding.
#[derive(Debug)]
pub struct Binary<T>(pub T);

impl<T: Serialize> Serialize for Binary<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(encode(&self.0)))
    }
}

impl<'de, T: de::DeserializeOwned> Deserialize<'de> for Binary<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(from)?).map_err(de::Error::custom)?;
        decode(&bytes).map(Self).ok_or_else(|| de::Error::custom("a damaged record"))
    }
}

pub(super) fn write(cx: &PlanContext<'_>, change: &ExternalChange) -> Handled<Binary<Verdict>> {
    let (ops, verdict) = external::plan(cx.state.own(), change);
    Ok(Step::Done(ops, Binary(verdict)))
}

pub(super) fn list(
    cx: &PlanContext<'_>,
    after: Option<&RecordKey>,
) -> Handled<Binary<Vec<SharedRecord>>> {
    Ok(Step::Done(Vec::new(), Binary(external::page(cx.state.own(), after))))
}

/// The store has no key, so it returns no record as signed.
pub(super) fn unsigned(_: &[RecordKey]) -> Handled<Binary<Vec<Records>>> {
    Ok(Step::Done(Vec::new(), Binary(Vec::new())))
}

pub(super) fn read(cx: &PlanContext<'_>, keys: &[RecordKey]) -> Handled<Binary<Vec<SharedRecord>>> {
    let records = external::read(cx.state.own(), keys)
        .ok_or_else(|| Managed::denied("these records are too large to read at once"))?;
    Ok(Step::Done(Vec::new(), Binary(records)))
}
