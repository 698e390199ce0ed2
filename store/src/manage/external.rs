//! Writes and lists external nodes. The agent has checked the caller's permissions by the copies
//! that it sends along. Any member could write these records by gossip, too.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::catalog::{RecordKey, SharedRecord};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{
    operation::{Handled, Step},
    request::PlanContext,
};
use crate::{
    encoding::{decode, encode},
    state::external::{self, Change, Verdict},
};

/// A result in postcard, as a string in Base64.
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

pub(super) fn write(cx: &PlanContext<'_>, change: &Change) -> Handled<Binary<Verdict>> {
    let (ops, verdict) = external::plan(cx.state.own(), change);
    Ok(Step::Done(ops, Binary(verdict)))
}

pub(super) fn list(
    cx: &PlanContext<'_>,
    after: Option<&RecordKey>,
) -> Handled<Binary<Vec<SharedRecord>>> {
    Ok(Step::Done(Vec::new(), Binary(external::page(cx.state.own(), after))))
}
