//! Certificates for services, and the CA that signs them.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{
    operation::{Handled, Step},
    request::{
        Manage, Managed, Plan, PlanContext, Planned, Proof, Question, Then, answer, content,
        delete, is_sent_back, put,
    },
};
use crate::{
    access::{Access, Kind, Who, Whole},
    authority::{Account, AcmeLeaf, Leaf, Made, Order, Root, acme_life, without_private_keys},
    mesh::weak_flag,
    state::{Op, own::key},
    text::reader::{self, BodyError, Field},
};

/// The record kind under which the mesh CAs are stored, with their private keys.
pub(super) const CA: &str = "authority";
/// The only supported CA provider: the built-in one, under Consul's name for it.
const PROVIDER: &str = "consul";
/// The shortest lifetime of a leaf certificate in milliseconds, as in Consul.
const MIN_LEAF_TTL: u64 = 3_600_000;
/// The shortest lifetime of a leaf certificate with `SkipValidate`, in milliseconds. Programs need
/// a few seconds to renew one.
const MIN_UNVALIDATED_LEAF_TTL: u64 = 10_000;
/// Maximum size of `RootCert` in bytes. It is limited because every agent and proxy gets a copy.
const MAX_ROOT_CERT_BYTES: usize = 64 << 10;
/// Milliseconds for which an operator's own CA that has leaked stays trusted after its replacement.
const EXPOSED_GRACE: u64 = 600_000;
const DAY: u64 = 86_400_000;
/// A new CA is valid from this many milliseconds before its creation, to allow for clock skew.
const CA_BACKDATE: u64 = 3_600_000;

/// How long the certificates of CAs and of services are valid, in milliseconds.
#[derive(Clone, Copy)]
struct Lifetimes {
    root: u64,
    leaf: u64,
}

impl Lifetimes {
    const DEFAULT: Self = Self { root: 3650 * DAY, leaf: 3 * DAY };
}

/// A CA that the operator supplies, in PEM. A setting that is missing is empty.
#[derive(PartialEq)]
struct GivenCa {
    certificate: String,
    key: String,
}

/// The CA configuration. It is stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Settings {
    /// The `Config` object as the operator has written it.
    config: Map<String, Value>,
}

impl Settings {
    fn value(&self, name: &str) -> Value {
        let found = self.config.iter().find(|(key, _)| reader::plain_name(key) == name);
        found.map_or(Value::Null, |(_, value)| value.clone())
    }

    fn text(&self, name: &str) -> String {
        self.value(name).as_str().unwrap_or_default().to_owned()
    }

    /// The duration in the setting `name`, or else `usual`, in milliseconds.
    fn time(&self, name: &str, usual: u64) -> Result<u64, BodyError> {
        let field = Field { name, value: self.value(&name.to_ascii_lowercase()) };
        let time = field.duration()?;
        Ok(time.map_or(usual, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Whether `SkipValidate` is set, which Consul offers so that tests can use short-lived
    /// certificates. A string is accepted too, because Terraform sends all settings as strings.
    fn is_for_tests(&self) -> Result<bool, BodyError> {
        weak_flag(Field { name: "SkipValidate", value: self.value("skipvalidate") })
    }

    /// The configured lifetimes. Fails if they are too short.
    fn lifetimes(&self) -> Result<Lifetimes, BodyError> {
        let leaf = self.time("LeafCertTTL", Lifetimes::DEFAULT.leaf)?;
        let root = self.time("RootCertTTL", Lifetimes::DEFAULT.root)?;
        if leaf < MIN_LEAF_TTL && !self.is_for_tests()? {
            return Err("leaf cert TTL must be greater or equal than 1h0m0s".into());
        }
        if leaf < MIN_UNVALIDATED_LEAF_TTL {
            return Err("LeafCertTTL must be at least 10s, also with SkipValidate".into());
        }
        if root / 2 < leaf {
            return Err("RootCertTTL must be at least twice LeafCertTTL".into());
        }
        Ok(Lifetimes { root, leaf })
    }

    /// The CA certificate and key that the operator has set in `RootCert` and `PrivateKey`.
    fn given(&self) -> GivenCa {
        GivenCa { certificate: self.text("rootcert"), key: self.text("privatekey") }
    }

    /// The type and size of the key for a generated CA, such as `ec 256`.
    fn key_type(&self) -> String {
        // Terraform sends all settings as strings.
        let setting = |name, usual: &str| match self.value(name) {
            value if reader::is_empty(&value) => usual.to_owned(),
            Value::String(text) => text,
            other => other.to_string(),
        };
        format!("{} {}", setting("privatekeytype", "ec"), setting("privatekeybits", "256"))
    }

    /// Refuses a type of key that would have no effect, because the CAs that quorate generates have
    /// P-256 keys. The type in `old` passes if that CA stays, because an import brings Consul's
    /// type with Consul's CA, and clients send back what they have read.
    fn check_key_type(&self, old: &Self) -> Result<(), String> {
        let wanted = self.key_type();
        let is_generated = self.given().key.is_empty();
        let keeps_ca = old.given().key.is_empty() && wanted == old.key_type();
        if !is_generated || wanted == Self::default().key_type() || keeps_ca {
            return Ok(());
        }
        Err(format!(
            "quorate generates only CAs with PrivateKeyType \"ec\" and PrivateKeyBits 256; for a \
             key of the type {wanted:?}, set RootCert and PrivateKey to a CA of your own"
        ))
    }

    /// Keeps the operator's CA from `old` if its certificate was sent back unchanged. Most callers
    /// cannot read the private key, and a read followed by a write must not lose it.
    fn keep_key_of(&mut self, old: &Self) {
        let GivenCa { certificate, key } = self.given();
        let GivenCa { certificate: old_certificate, key: old_key } = old.given();
        let is_sent_back = certificate == without_private_keys(&old_certificate)
            && (key.is_empty() || key == old_key);
        if certificate.is_empty() || !is_sent_back {
            return;
        }
        self.config.retain(|name, _| !is_given(name));
        self.config.extend(old.config.clone().into_iter().filter(|(name, _)| is_given(name)));
    }
}

fn is_private_key(setting: &str) -> bool {
    reader::plain_name(setting) == "privatekey"
}

/// Whether a setting has the operator's own certificate or key.
fn is_given(setting: &str) -> bool {
    is_private_key(setting) || reader::plain_name(setting) == "rootcert"
}

/// Converts the `Config` of Consul's CA into the record that quorate stores.
pub(crate) fn imported(config: Map<String, Value>) -> Result<Value, BodyError> {
    let mut settings = Settings { config };
    let given = settings.given();
    if given.certificate.is_empty() || given.key.is_empty() {
        // quorate needs both `RootCert` and `PrivateKey`, or neither, so drop a single one. Nothing
        // is lost, because the CA itself is imported separately, with its certificate and key.
        settings.config.retain(|name, _| !is_given(name));
    }
    settings.lifetimes().map(|_| json!(settings))
}

fn settings(cx: &PlanContext<'_>) -> Settings {
    cx.record("ca", "").unwrap_or_default()
}

/// Whether a CA is not valid yet, because the clock was ahead when it was created.
const fn is_early(cx: &PlanContext<'_>, root: &Root) -> bool {
    root.created > cx.now + CA_BACKDATE
}

/// The CAs that are already valid, oldest first. The last one signs new certificates.
fn roots(cx: &PlanContext<'_>) -> Vec<Root> {
    let all = cx.entries("authority").map(content::<Root>);
    let mut all: Vec<Root> = all.filter(|root| !is_early(cx, root)).collect();
    all.sort_by(|a, b| (a.created, &a.id).cmp(&(b.created, &b.id)));
    all
}

/// Whether the CAs are only copies, from the primary datacenter or, during a live migration, from
/// Consul.
fn has_copies(cx: &PlanContext<'_>) -> bool {
    cx.primary_for(CA).is_some() || cx.state.is_migrating()
}

fn root_ids(cx: &PlanContext<'_>) -> Vec<String> {
    cx.entries(CA).map(content::<Root>).map(|root| root.id).collect()
}

/// The IDs of the CAs, unless they are copies.
pub(super) fn own_roots(cx: &PlanContext<'_>) -> Vec<String> {
    if has_copies(cx) { Vec::new() } else { root_ids(cx) }
}

/// The IDs of the CAs, if they are copies.
pub(super) fn copied_roots(cx: &PlanContext<'_>) -> Vec<String> {
    if has_copies(cx) { root_ids(cx) } else { Vec::new() }
}

/// Refuses a leaked host token in a secondary that has got the primary's new CA before the end of
/// its own rekeying. `is_former` says whether the token only stands for its successor.
fn check_exposure(cx: &PlanContext<'_>, who: &Who, is_former: bool) -> Result<(), Managed> {
    let has_leaked = who.is_host() && (is_former || cx.acls.is_exposed_host(who.accessor()));
    if has_leaked && has_copies(cx) && !is_exposed(cx) {
        return Err(Managed::denied(
            "Permission denied: the service CA is new; run 'quorate join' on this host",
        ));
    }
    Ok(())
}

/// Whether the operator has supplied the CA in this datacenter.
pub(super) fn is_given_here(cx: &PlanContext<'_>) -> bool {
    !has_copies(cx) && !settings(cx).given().key.is_empty()
}

fn was_on_leaked_disk(cx: &PlanContext<'_>, root: &Root) -> bool {
    cx.acls.rekeyed().is_some_and(|mark| mark.roots.contains(&root.id))
}

/// Whether a rekeying has given up on the CA that signs.
pub(super) fn is_exposed(cx: &PlanContext<'_>) -> bool {
    roots(cx).last().is_some_and(|root| was_on_leaked_disk(cx, root))
}

/// The operations that delete the CAs on which a rekeying has given up, if another one has signed
/// for `grace` milliseconds.
pub(super) fn retire_exposed(cx: &PlanContext<'_>, grace: u64) -> Vec<Op> {
    let is_settled =
        |new: &Root| !was_on_leaked_disk(cx, new) && new.created.abs_diff(cx.now) >= grace;
    if !roots(cx).last().is_some_and(is_settled) {
        return Vec::new();
    }
    let all = cx.entries(CA).map(content::<Root>);
    all.filter(|root| was_on_leaked_disk(cx, root)).map(|root| delete(key(CA, &root.id))).collect()
}

/// Describes the cryptographic work for a request: whether the settings `wanted` require a new CA,
/// and which leaf certificate to sign. The agent on the leader does that work, outside the store.
fn order(cx: &PlanContext<'_>, request: &Manage, wanted: &Settings, leaf: Option<Leaf>) -> Order {
    let current = roots(cx).pop();
    let lifetimes = wanted.lifetimes().unwrap_or(Lifetimes::DEFAULT);
    let given = wanted.given();
    // Never rotate a CA that is copied from the primary datacenter or from Consul: they rotate it.
    let is_copy = current.is_some() && has_copies(cx);
    // Rotate a CA after half its lifetime or in a rekeying, unless the operator has supplied it: it
    // would only be replaced by itself.
    let is_due = |root: &Root| {
        cx.now / DAY > (root.created + lifetimes.root / 2) / DAY || was_on_leaked_disk(cx, root)
    };
    let is_old = given.certificate.is_empty() && current.as_ref().is_some_and(is_due);
    let stored = settings(cx);
    let has_other_key =
        given != stored.given() || given.key.is_empty() && wanted.key_type() != stored.key_type();
    let is_first = cx.entries(CA).next().is_none();
    let first_id = if is_first { cx.cluster_id } else { None };
    Order {
        datacenter: cx.acls.datacenter().to_owned(),
        replaces: !is_copy && (current.is_none() || is_old || has_other_key),
        current,
        given: (given.certificate, given.key),
        id: first_id.map_or_else(|| request.id(0), str::to_owned),
        lifetimes: (lifetimes.root, lifetimes.leaf),
        leaf,
    }
}

/// The certificates that the agent on the leader has created and attached to the request. `None`
/// unless they match `order`, because the CA or its settings may have changed in the meantime.
fn made<'a>(request: &'a Manage, order: &Order) -> Option<&'a Made> {
    let Some(Proof::Made(made)) = &request.proof else { return None };
    // The ID for a new CA is drawn anew each time that the request arrives.
    (made.order == Order { id: made.order.id.clone(), ..order.clone() }).then_some(made)
}

/// The operations that delete former CAs whose leaf certificates have all expired. `life` is the
/// lifetime of a leaf in milliseconds.
fn retire(cx: &PlanContext<'_>, life: u64) -> Vec<Op> {
    let all = roots(cx);
    let successors = all.iter().skip(1).map(|next| next.created);
    let outdated = all.iter().zip(successors);
    let outdated = outdated.filter(|(_, end)| end + acme_life(life) < cx.now);
    outdated.map(|(root, _)| delete(key("authority", &root.id))).collect()
}

/// The operations that add a CA, and delete CAs that are no longer needed or are dated in the
/// future. `life` is the lifetime of a leaf in milliseconds.
pub(super) fn add(cx: &PlanContext<'_>, new: &Root, life: u64) -> Vec<Op> {
    let root = Root { created: cx.now, ..new.clone() };
    let early = cx.entries("authority").map(content::<Root>).filter(|r| is_early(cx, r));
    let removed = early.map(|r| delete(key("authority", &r.id))).chain(retire(cx, life));
    std::iter::once(put(key("authority", &root.id), &root, None)).chain(removed).collect()
}

/// A certificate that the leader has signed.
#[derive(Debug, Serialize, Deserialize)]
pub struct Certificate {
    /// The certificate and its chain, in PEM.
    #[serde(rename = "CertPEM")]
    pub pem: String,
}

/// Signs a leaf certificate for `service`. The caller needs write access to that service, or is a
/// host for which another token has that access.
pub(super) fn sign(
    cx: &PlanContext<'_>,
    request: &Manage,
    service: String,
    key: Vec<u8>,
) -> Handled<Certificate> {
    // With a URI delimiter in the name, the certificate's SPIFFE ID could be read as that of
    // another service.
    if let Some(c) = crate::names::uri_delimiter(&service) {
        let what = if c == '/' { "a slash".to_owned() } else { format!("{c:?}") };
        return Err(Managed::wrong(format!(
            "the request for a certificate is wrong: the name has {what}; rename the service"
        )));
    }
    if let Err(denied) = cx.who.check_identity(&service) {
        // Only the host's own agent gets the certificate, so that an eviction revokes it.
        let host = cx.acls.host(cx.sender).filter(|host| host.accessor() == cx.who.accessor());
        let granted = host.map(|host| cx.acls.granted_identities(&host, cx.now));
        if !granted.is_some_and(|all| all.contains(&crate::names::key(&service))) {
            return Err(denied.into());
        }
    }
    check_exposure(cx, cx.who, cx.acls.revoked().reason(cx.secret).is_some())?;
    if service.is_empty() {
        return signed(cx, request, None);
    }
    signed(cx, request, Some(Leaf { service, key, names: Vec::new() }))
}

/// Signs a certificate for an ACME client, if its account's token may write all services and nodes
/// in `wanted`.
pub(super) fn sign_names(
    cx: &PlanContext<'_>,
    request: &Manage,
    wanted: AcmeLeaf,
    account: Option<String>,
) -> Handled<Certificate> {
    let account = account.and_then(|id| cx.acls.accounts().get(&id));
    if account.is_some_and(Account::is_deactivated) {
        return Err(Managed::denied("this account was deactivated"));
    }
    let who = match cx.acls.is_on() {
        true => cx.acls.owner(&wanted.accessor, cx.now),
        false => Some(Who::unrestricted()),
    };
    let who = who.ok_or_else(|| Managed::denied("the token of this account does not exist"))?;
    check_exposure(cx, &who, false)?;
    let all = wanted.services.iter().map(|name| (Kind::Service, name));
    let mut all = all.chain(wanted.nodes.iter().map(|name| (Kind::Node, name)));
    all.try_for_each(|(kind, name)| who.check(kind, name, Access::Write))?;
    let service = wanted.names.first().cloned().unwrap_or_default();
    signed(cx, request, Some(Leaf { service, key: wanted.key, names: wanted.names }))
}

/// Signs `leaf`, and creates or rotates the CA if necessary. Without a leaf, it does only the
/// latter.
///
/// The store does no cryptography, so this runs twice. The first run asks the agent on the leader
/// to carry out an [`Order`], and the second one stores and returns the result.
pub(super) fn signed(
    cx: &PlanContext<'_>,
    request: &Manage,
    leaf: Option<Leaf>,
) -> Handled<Certificate> {
    let order = order(cx, request, &settings(cx), leaf);
    if order.leaf.is_none() && !order.replaces {
        return Ok(Step::Plan(Plan::Answer(Managed::done())));
    }
    let Some(made) = made(request, &order) else {
        return Ok(Step::Plan(Plan::Ask(Box::new(Question::Sign(order)))));
    };
    let ops = match &made.root {
        Some(root) => {
            // Every new CA is written with a check-and-set on the record `ca/latest`, so that only
            // one of several concurrent requests creates a CA.
            let only = cx.put("ca", "latest", &root.id);
            [vec![only], add(cx, root, order.lifetimes.1)].concat()
        }
        None if has_copies(cx) => Vec::new(),
        // Delete former CAs whose leaf certificates have expired. Assume at least the default
        // lifetime for those, because `LeafCertTTL` may have been longer when they were signed.
        None => {
            [retire(cx, order.lifetimes.1.max(3 * DAY)), retire_exposed(cx, EXPOSED_GRACE)].concat()
        }
    };
    Ok(Step::Done(ops, Certificate { pem: made.certificate.clone() }))
}

/// What the leader has to do next to create or rotate the CA. `None` if the current CA can stay.
pub(super) fn prepare(cx: &PlanContext<'_>, request: &Manage) -> Result<Option<Plan>, Managed> {
    Ok(match signed(cx, request, None)?.into_plan() {
        Plan::Answer(_) => None,
        Plan::Write(ops, _) => Some(Plan::Write(ops, Then::Answer(Managed::json(&json!({}))))),
        plan => Some(plan),
    })
}

/// The [`Manage::item`] with which an agent asks for the CA configuration including its private
/// key. Agents must opt in, because those of version 0.6 would not hide the key from read-only
/// clients. A client cannot make such an agent send this value.
pub const WITH_PRIVATE_KEY: &str = "with-private-key";

pub(super) fn read(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let entry = cx.entry("ca", "");
    let mut config = settings(cx).config;
    if config.is_empty() {
        config = Map::from_iter([
            ("LeafCertTTL".to_owned(), "72h".into()),
            ("IntermediateCertTTL".to_owned(), "8760h".into()),
            ("RotationPeriod".to_owned(), "2160h".into()),
            ("RootCertTTL".to_owned(), "87600h".into()),
        ]);
    }
    // Return the private key if possible, because Terraform otherwise plans a change on every run.
    // This needs `acl:write`, with which the caller could also take the key from a snapshot.
    let shows_key = request.item == WITH_PRIVATE_KEY
        && cx.who.is_controlled()
        && cx.who.may_whole(Whole::Acl, Access::Write);
    config.retain(|name, _| shows_key || !is_private_key(name));
    for (name, value) in &mut config {
        if let Value::String(text) = value
            && !is_private_key(name)
        {
            *text = without_private_keys(text);
        }
    }
    answer(&json!({
        "Provider": PROVIDER, "Config": config, "State": null, "ForceWithoutCrossSigning": false,
        "CreateIndex": entry.map_or(1, |e| e.create_index),
        "ModifyIndex": entry.map_or(1, |e| e.modify_index),
    }))
}

/// A configuration that a client sends.
#[derive(Default)]
struct Sent {
    provider: String,
    settings: Settings,
    /// The `ModifyIndex` that the client read before its update, for check-and-set. 0: no check.
    modify_index: u64,
}

fn parse(body: &[u8]) -> Result<Sent, BodyError> {
    let mut sent = Sent::default();
    reader::each(reader::object(body)?, |name, field| match name {
        "provider" => field.read_into(&mut sent.provider),
        "config" => field.read_into(&mut sent.settings.config),
        "modifyindex" => field.read_into(&mut sent.modify_index),
        "state" | "forcewithoutcrosssigning" => Ok(true),
        _ => Ok(is_sent_back(name, &field.value)),
    })?;
    Ok(sent)
}

/// Changes the CA configuration. Another certificate, key or type of key rotates the CA.
pub(super) fn write(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let Sent { provider, settings: mut wanted, modify_index } =
        parse(&request.body).map_err(|e| Managed::wrong(format!("Bad request: {e}")))?;
    if !matches!(provider.as_str(), "" | PROVIDER) {
        return Err(Managed::wrong(format!(
            "could not initialize provider: unknown CA provider {provider:?}; quorate signs \
             certificates itself (\"consul\")"
        )));
    }
    wanted.keep_key_of(&settings(cx));
    let refuse = |e| Managed::wrong(format!("error configuring provider: {e}"));
    let lifetimes = wanted.lifetimes().map_err(|e| refuse(e.to_string()))?;
    let given = wanted.given();
    if given.certificate.len() > MAX_ROOT_CERT_BYTES {
        return Err(refuse(format!("RootCert has more than {MAX_ROOT_CERT_BYTES} bytes")));
    }
    if given.certificate.is_empty() != given.key.is_empty() {
        return Err(refuse("set both RootCert and PrivateKey, or neither".into()));
    }
    wanted.check_key_type(&settings(cx)).map_err(refuse)?;
    if !given.certificate.is_empty()
        && let Some(primary) = cx.primary_for(CA)
    {
        let why = format!("{primary} has the authority of all datacenters; set it there");
        return Err(refuse(why));
    }
    let mut ops = vec![cx.put("ca", "", &wanted)];
    let order = order(cx, request, &wanted, None);
    // As in Consul, an outdated `ModifyIndex` fails the update, unless the update rotates the CA.
    // Unlike there, it never replaces the operator's own CA, which its sender may not know of.
    let replaces_generated = order.replaces && settings(cx).given().certificate.is_empty();
    let is_outdated = modify_index > 0
        && cx.entry("ca", "").is_some_and(|entry| entry.modify_index != modify_index);
    if is_outdated && !replaces_generated && wanted != settings(cx) {
        return Err(Managed::failed(
            "ModifyIndex did not match existing; read the configuration again, or remove the field",
        ));
    }
    if order.replaces {
        let Some(made) = made(request, &order) else {
            return Ok(Plan::Ask(Box::new(Question::Sign(order))));
        };
        ops.extend(made.root.iter().flat_map(|root| add(cx, root, lifetimes.leaf)));
    }
    Ok(Plan::Write(ops, Then::Answer(Managed { status: 200, body: String::new() })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_certificate_keeps_the_hidden_key() {
        let settings = |config| serde_json::from_value::<Settings>(json!({ "config": config }));
        let old = settings(json!({ "root_cert": "a", "private_key": "secret" })).unwrap();
        for (sent, key) in [
            (json!({ "RootCert": "a" }), "secret"),
            (json!({ "RootCert": "a", "PrivateKey": "new" }), "new"),
            (json!({ "RootCert": "b" }), ""),
            (json!({}), ""),
        ] {
            let mut sent = settings(sent).unwrap();
            sent.keep_key_of(&old);
            assert_eq!(sent.given().key, key);
        }
    }

    #[test]
    fn a_type_of_key_takes_effect_or_is_refused() {
        let settings = |config| serde_json::from_value::<Settings>(json!({ "config": config }));
        let rsa = json!({ "PrivateKeyType": "rsa", "PrivateKeyBits": 4096 });
        for (old, sent, is_accepted) in [
            (json!({}), json!({ "PrivateKeyType": "ec", "PrivateKeyBits": "256" }), true),
            (json!({}), json!({ "PrivateKeyType": "", "PrivateKeyBits": 0 }), true),
            (json!({}), json!({ "private_key_bits": 384 }), false),
            (json!({}), rsa.clone(), false),
            (json!({}), json!({ "PrivateKeyType": "rsa", "PrivateKey": "own" }), true),
            (rsa.clone(), json!({ "PrivateKeyType": "rsa", "PrivateKeyBits": "4096" }), true),
            (
                json!({ "PrivateKeyBits": 384, "PrivateKey": "own" }),
                json!({ "PrivateKeyBits": 384 }),
                false,
            ),
            (rsa, json!({ "PrivateKeyType": "rsa", "PrivateKeyBits": 2048 }), false),
        ] {
            let checked = settings(sent.clone()).unwrap().check_key_type(&settings(old).unwrap());
            assert_eq!(checked.is_ok(), is_accepted, "{sent}: {checked:?}");
        }
    }

    #[test]
    fn certificates_live_for_minutes_only_in_tests() {
        let leaf = |config: Value| {
            let Value::Object(config) = config else { panic!("{config}") };
            Settings { config }.lifetimes().map_err(String::from).map(|lifetimes| lifetimes.leaf)
        };
        let too_short = || Err("leaf cert TTL must be greater or equal than 1h0m0s".to_owned());
        for skip in [json!(true), json!("true")] {
            assert_eq!(leaf(json!({ "LeafCertTTL": "1m", "SkipValidate": skip })), Ok(60_000));
        }
        for skip in [json!(false), json!("false"), json!(""), Value::Null] {
            assert_eq!(leaf(json!({ "LeafCertTTL": "1m", "SkipValidate": skip })), too_short());
        }
        assert_eq!(leaf(json!({ "LeafCertTTL": 60 })), too_short());
        assert_eq!(leaf(json!({ "SkipValidate": true })), Ok(3 * DAY));
        for wrong in [json!("perhaps"), json!([])] {
            let e = leaf(json!({ "LeafCertTTL": "1m", "SkipValidate": wrong })).unwrap_err();
            assert!(e.starts_with("SkipValidate"), "{e}");
        }
        for life in ["0s", "9s"] {
            let e = leaf(json!({ "LeafCertTTL": life, "SkipValidate": true })).unwrap_err();
            assert!(e.contains("at least 10s"), "{e}");
        }
    }
}
