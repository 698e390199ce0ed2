//! The accounts of ACME clients, and the certificates that they have revoked. Only agents send
//! these requests, after they have checked the client's signature. If the cluster enforces the
//! policies of hosts, the leader's agent has checked that signature, too.

use std::collections::BTreeMap;

use super::{
    operation::{Handled, commit},
    request::{Managed, PlanContext, content, put},
};
use crate::{
    access::records::{Token, hash, is_uuid},
    authority::{Account, AccountKey, REVOCATION_PREFIX},
    state::{Op, own::key},
};

const KIND: &str = "acme";
/// Maximum number of ACME accounts. Some clients create one whenever they start, so old ones are
/// evicted.
const MAX_ACCOUNTS: usize = 10_000;
/// Maximum number of revoked certificates that have not expired yet.
const MAX_REVOCATIONS: usize = 10_000;
/// When one of the limits above is reached, old records are evicted. An ACL token with at most this
/// many ACME accounts, or revocations, never loses a valid one to make room for another token's.
const RESERVED_PER_TOKEN: usize = 100;

/// The value from which the key of a token's external account binding is derived. Unlike the plain
/// hash of the token's `secret`, no client agent has it.
pub fn binding_seed(secret: &str) -> String {
    hash(&format!("ACME binding of {secret}"))
}

/// The [`binding_seed`] of a token. `None` if the token does not exist, or has a guessable secret.
pub(super) fn seed_of(cx: &PlanContext<'_>, accessor: &str) -> Option<String> {
    let token: Token = cx.record("token", accessor)?;
    is_uuid(&token.secret).then(|| binding_seed(&token.secret))
}

/// Writes an ACME account. Without `signer`, this creates the account or binds it to another ACL
/// token. With `signer`, which must be the thumbprint of the account's current key, this changes
/// the key or deactivates the account.
pub(super) fn account(
    cx: &PlanContext<'_>,
    id: &str,
    wanted: &Account,
    signer: Option<&str>,
) -> Handled<bool> {
    let public_key = AccountKey::new(&wanted.key);
    let public_key = public_key.ok_or_else(|| Managed::wrong("the account's key is not valid"))?;
    let entry = cx.entry(KIND, id);
    let old = entry.map(content::<Account>);
    let expected = signer.map_or_else(|| public_key.thumbprint(), str::to_owned);
    let is_signer = |old: &Account| old.active_key().is_some_and(|k| k.thumbprint() == expected);
    if !old.as_ref().map_or(signer.is_none(), is_signer) {
        return Err(Managed::denied("the account was deactivated, or has another key"));
    }
    if public_key.find(cx.acls.accounts()).is_some_and(|(other, _)| other != id) {
        return Err(Managed { status: 409, body: "another account has this key".into() });
    }
    let kept = if signer.is_some() { old.map(|old| old.accessor) } else { None };
    if kept.is_none() {
        check_token(cx, &wanted.accessor)?;
    }
    let accessor = kept.unwrap_or_else(|| wanted.accessor.clone());
    let account = Account { key: public_key.into(), accessor, created: cx.now };
    let account = if wanted.is_deactivated() { account.deactivated() } else { account };
    let mut ops = vec![put(key(KIND, id), &account, entry)];
    if entry.is_none() {
        let has_token = |a: &Account| !cx.acls.is_on() || cx.acls.has_token(&a.accessor);
        let is_useless = |a: &Account| a.is_deactivated() || !has_token(a);
        ops.extend(evict(cx, false, &account.accessor, is_useless)?);
    }
    commit(ops)
}

/// Fails unless the token may write some service or node, without which its account could get no
/// certificate.
fn check_token(cx: &PlanContext<'_>, accessor: &str) -> Result<(), Managed> {
    let who = cx.acls.owner(accessor, cx.now);
    if !cx.acls.is_on() || who.is_some_and(|who| who.may_have_certificate()) {
        return Ok(());
    }
    Err(Managed::denied(format!(
        "Permission denied: token with AccessorID '{accessor}' may write no service and no node; \
         give it a rule such as: service \"web\" {{ policy = \"write\" }}"
    )))
}

/// Records that the certificate with this serial number is revoked. Fails with 409 if it already
/// is.
pub(super) fn revoke(cx: &PlanContext<'_>, serial: &str, wanted: &Account) -> Handled<bool> {
    let id = format!("{REVOCATION_PREFIX}{serial}");
    if cx.entry(KIND, &id).is_some() {
        return Err(Managed { status: 409, body: "the certificate is already revoked".into() });
    }
    let record = Account::revocation(wanted.accessor.clone(), wanted.revoked_until());
    let is_expired = |record: &Account| record.revoked_until() < cx.now;
    let evicted = evict(cx, true, &record.accessor, is_expired)?;
    let record = Account { created: cx.now, ..record };
    commit(std::iter::once(put(key(KIND, &id), &record, None)).chain(evicted).collect())
}

/// The deletion that makes room for a new account or revocation of the token `own`. At the limit,
/// it evicts a record for which `is_useless` holds, or else the oldest record of the token that has
/// the most. An expired revocation is deleted even below the limit.
fn evict(
    cx: &PlanContext<'_>,
    is_revocation: bool,
    own: &str,
    is_useless: impl Fn(&Account) -> bool,
) -> Result<Vec<Op>, Managed> {
    let limit = if is_revocation { MAX_REVOCATIONS } else { MAX_ACCOUNTS };
    let what = if is_revocation { "revoked certificates" } else { "ACME accounts" };
    let all = cx.acls.accounts().iter();
    let all = all.filter(|(id, _)| id.starts_with(REVOCATION_PREFIX) == is_revocation);
    let is_full = cx.acls.accounts().len() >= limit && all.clone().count() >= limit;
    if !is_full && !is_revocation {
        return Ok(Vec::new());
    }
    let useless = all.clone().find(|(_, record)| is_useless(record));
    if useless.is_some() || !is_full {
        return Ok(useless.map(|(id, _)| cx.evict(KIND, id)).unwrap_or_default());
    }
    let mut counts = BTreeMap::<&str, usize>::new();
    all.clone().for_each(|(_, record)| *counts.entry(&record.accessor).or_default() += 1);
    counts.retain(|token, count| *token == own || *count > RESERVED_PER_TOKEN);
    let largest = counts.into_iter().max_by_key(|(token, count)| (*count, *token == own));
    let of_largest = all.filter(|(_, r)| largest.is_some_and(|(token, _)| r.accessor == token));
    let oldest = of_largest.min_by_key(|(_, record)| record.created);
    let body = format!("the cluster has its limit of {limit} {what}; delete unused tokens");
    oldest.map(|(id, _)| cx.evict(KIND, id)).ok_or(Managed { status: 429, body })
}
