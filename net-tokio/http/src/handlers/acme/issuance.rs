//! Orders, authorizations and certificates (RFC 8555, sections 7.4 and 7.5).

use std::collections::BTreeSet;

use hyper::StatusCode;
use quorate_agent::dns::{DnsConfig, Owner, Zone};
use quorate_base::clock::timestamp;
use quorate_host::clock::now_ms;
use serde_json::{Value, json};
use store::{
    access::{Access, Kind},
    authority::AcmeLeaf,
    limits::check_certificate_names,
    manage::ops::SignAcmeLeaf,
    names::same,
};

use super::{
    accounts::Requester,
    context::{AcmeContext, AcmeResponse, not_found},
    csr,
    message::{Problem, decode, malformed},
    orders::{Order, Orders, Status},
};

/// Maximum number of DNS names in an order.
const MAX_NAMES: usize = 100;
/// Maximum length of an order's field `replaces`, which has a key identifier and a serial number.
const MAX_REPLACES_BYTES: usize = 256;

/// The ID of the certificate that a new order replaces. `None` if the ID is missing or invalid.
fn replaces_in(payload: &Value) -> Option<&str> {
    payload["replaces"].as_str().filter(|id| id.len() <= MAX_REPLACES_BYTES && id.contains('.'))
}

/// The names in a new order, in lower case and each once.
pub(super) fn names_in(payload: &Value) -> Result<Vec<String>, Problem> {
    let all = payload["identifiers"].as_array().filter(|all| (1..=MAX_NAMES).contains(&all.len()));
    let all =
        all.ok_or_else(|| malformed(&format!("an order needs 1 to {MAX_NAMES} DNS names")))?;
    let mut names = Vec::new();
    for identifier in all {
        let name = match (identifier["type"].as_str(), identifier["value"].as_str()) {
            (Some("dns"), Some(name)) if !name.is_ascii() => {
                let what = format!("{name:?} is not ASCII, so no certificate can have it");
                return Err(Problem::new("rejectedIdentifier", &what));
            }
            (Some("dns"), Some(name)) => name.to_ascii_lowercase(),
            (Some(kind), Some(_)) => {
                let what =
                    format!("certificates are only for DNS names, not for the type {kind:?}");
                return Err(Problem::new("unsupportedIdentifier", &what));
            }
            _ => return Err(malformed("an identifier needs 'type' and 'value'")),
        };
        if !names.contains(&name) {
            names.push(name);
        }
    }
    // Check a certificate's limits now, so that an accepted order can also be finalized.
    check_certificate_names(&names)
        .map_err(|e| Problem::new("rejectedIdentifier", &e.to_string()))?;
    Ok(names)
}

/// A guard that resets an order to `Ready` if its client disconnects while the CSR is being signed.
struct Signing<'a> {
    orders: &'a Orders,
    account: &'a str,
    /// The order's ID, or `None` once signing has finished and there is nothing to reset.
    id: Option<&'a str>,
}

impl Signing<'_> {
    fn finish(mut self) {
        self.id = None;
    }
}

impl Drop for Signing<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        self.orders.with(self.account, id, |order| {
            if order.status == Status::Processing {
                order.status = Status::Ready;
            }
        });
    }
}

impl AcmeContext<'_> {
    /// Finds the services and nodes that the DNS `names` of an order stand for.
    pub(super) fn owners(&self, names: &[String]) -> Result<AcmeLeaf, Problem> {
        let info = &self.handle.info;
        let view = self.handle.view();
        let zone = Zone::new(info, DnsConfig::default());
        let zone = zone.map_err(|e| Problem::new("serverInternal", &e.to_string()))?;
        let mut services = BTreeSet::new();
        let mut nodes = BTreeSet::new();
        for name in names {
            let wrong = || {
                let domain = &info.domain;
                let datacenter = &info.label;
                let what =
                    format!("{name:?} is no name in {datacenter}, such as web.service.{domain}");
                Problem::new("rejectedIdentifier", &what)
            };
            let owners =
                Some(zone.owners_at(&view, self.agent, name)).filter(|all| !all.is_empty());
            for owner in owners.ok_or_else(wrong)? {
                match owner {
                    Owner::Node(node) => nodes.insert(node),
                    Owner::Service(service) => services.insert(service),
                    Owner::PreparedQuery(query) => {
                        let found =
                            self.handle.access().with_book(|acls| acls.queries().find(&query));
                        services.insert(found.map_err(|_| wrong())?.service.service)
                    }
                };
            }
        }
        let services = Vec::from_iter(services);
        let nodes = Vec::from_iter(nodes);
        Ok(AcmeLeaf { names: names.to_vec(), services, nodes, ..AcmeLeaf::default() })
    }

    /// Fails unless the account's token may write all services and nodes in `leaf`. Without ACLs,
    /// the client has to be on this host.
    pub(super) fn authorize(&self, by: &Requester, leaf: &AcmeLeaf) -> Result<(), Problem> {
        if !self.handle.access().is_controlled() {
            return self.must_be_here();
        }
        // Report a deleted token as `accountDoesNotExist`, because clients such as Caddy then
        // create another account with the token in their settings.
        let gone = || {
            let what = "the token of this account was deleted or has expired; register again with \
                        what 'quorate acme' prints for another token";
            Problem::new("accountDoesNotExist", what)
        };
        let who = self.handle.access().with_book(|acls| acls.owner(&by.accessor, now_ms()));
        let who = who.ok_or_else(gone)?;
        let services = leaf.services.iter().map(|name| (Kind::Service, name));
        let mut all = services.chain(leaf.nodes.iter().map(|name| (Kind::Node, name)));
        let allowed = all.try_for_each(|(kind, name)| who.check(kind, name, Access::Write));
        allowed.map_err(|e| Problem::new("unauthorized", &e.to_string()))
    }

    /// Without ACLs, fails unless the certificate is only for this node and its services.
    fn must_run_here(&self, leaf: &AcmeLeaf) -> Result<(), Problem> {
        if self.handle.access().is_controlled() {
            return Ok(());
        }
        let info = &self.handle.info;
        let registry = self.handle.local().registry();
        let runs = |name: &&String| {
            *name == "consul" && info.role.is_server()
                || registry.services().values().any(|s| same(&s.record.name, name))
        };
        let node = leaf.nodes.iter().find(|node| !same(node, info.name.as_str()));
        let what = match (leaf.services.iter().find(|name| !runs(name)), node) {
            (Some(service), _) => format!("{service} does not run on this host; register it first"),
            (_, Some(node)) => format!("this host is {}, not {node}", info.name),
            _ => return Ok(()),
        };
        Err(Problem::new("rejectedIdentifier", &what))
    }

    /// Checks that an account may have a certificate for `names`. Returns the description of that
    /// certificate, for the leader to sign.
    async fn permit(&self, by: &Requester, names: &[String]) -> Result<AcmeLeaf, Problem> {
        let permit = || {
            let leaf = self.owners(names)?;
            self.authorize(by, &leaf)?;
            self.must_run_here(&leaf)?;
            Ok(AcmeLeaf { accessor: by.accessor.clone(), ..leaf })
        };
        self.or_after_catch_up(permit).await
    }

    pub(super) async fn new_order(
        &self,
        by: &Requester,
        payload: &Value,
    ) -> Result<AcmeResponse, Problem> {
        let names = names_in(payload)?;
        let is_set = |field: &str| !payload[field].is_null() && payload[field] != "";
        if let Some(field) = ["notBefore", "notAfter"].into_iter().find(|field| is_set(field)) {
            return Err(malformed(&format!("leave '{field}' out: LeafCertTTL sets the lifetime")));
        }
        let replaces = replaces_in(payload);
        if is_set("replaces") && replaces.is_none() {
            return Err(malformed("'replaces' is no identifier of a certificate (RFC 9773)"));
        }
        self.permit(by, &names).await?;
        let replaces = replaces.map(str::to_owned);
        let order = Order { replaces, ..Order::new(&by.id, &by.accessor, names) };
        let done = AcmeResponse { status: StatusCode::CREATED, ..self.show_order(&order) };
        self.orders.add(order);
        Ok(done)
    }

    /// Reads or changes an order of the account.
    pub(super) fn with_order<T>(
        &self,
        by: &Requester,
        id: &str,
        change: impl FnOnce(&mut Order) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        self.orders.with(&by.id, id, change).ok_or_else(|| not_found("order"))?
    }

    pub(super) fn show_order(&self, order: &Order) -> AcmeResponse {
        let base = &self.base;
        let id = &order.id;
        let identifiers = order.names.iter().map(|name| json!({ "type": "dns", "value": name }));
        let proofs = (0..order.names.len()).map(|at| format!("{base}/authorization/{id}/{at}"));
        let mut shown = json!({
            "status": match order.status {
                Status::Ready => "ready",
                Status::Processing => "processing",
                Status::Valid(_) => "valid",
                Status::Invalid => "invalid",
            },
            "expires": timestamp(order.expires()),
            "identifiers": identifiers.collect::<Vec<_>>(),
            "authorizations": proofs.collect::<Vec<_>>(),
            "finalize": format!("{base}/finalize/{id}"),
        });
        if let Some(replaces) = &order.replaces {
            shown["replaces"] = replaces.as_str().into();
        }
        if let Status::Valid(_) = order.status {
            shown["certificate"] = format!("{base}/certificate/{id}").into();
        }
        AcmeResponse { location: Some(format!("{base}/order/{id}")), ..AcmeResponse::json(&shown) }
    }

    /// Shows or deactivates an authorization. `item` is the order's ID, a slash, and the index of a
    /// name. The ACL token has already authorized the order, but some clients expect a challenge,
    /// so the result has one that is already valid.
    pub(super) fn authorization(
        &self,
        by: &Requester,
        item: &str,
        deactivates: bool,
    ) -> Result<Value, Problem> {
        let (id, at) = item.split_once('/').unwrap_or_default();
        self.with_order(by, id, |order| {
            let at = at.parse().ok().filter(|at| *at < order.names.len());
            let at: usize = at.ok_or_else(|| not_found("authorization"))?;
            if deactivates {
                order.deactivated.insert(at);
                if !matches!(order.status, Status::Valid(_)) {
                    order.status = Status::Invalid;
                }
            }
            Ok(json!({
                "identifier": { "type": "dns", "value": order.names[at] },
                "status": if order.deactivated.contains(&at) { "deactivated" } else { "valid" },
                "expires": timestamp(order.expires()),
                "challenges": [{
                    "type": "http-01", "status": "valid", "token": id,
                    "url": format!("{}/challenge/{item}", self.base),
                    "validated": timestamp(order.created),
                }],
            }))
        })
    }

    pub(super) async fn finalize(
        &self,
        by: &Requester,
        id: &str,
        payload: &Value,
    ) -> Result<AcmeResponse, Problem> {
        let names = self.with_order(by, id, |order| {
            if order.status != Status::Ready {
                return Err(Problem::new("orderNotReady", "the order is not ready; read it again"));
            }
            order.status = Status::Processing;
            Ok(order.names.clone())
        })?;
        let signing = Signing { orders: self.orders, account: &by.id, id: Some(id) };
        let signed = self.sign(by, &names, payload).await;
        signing.finish();
        self.with_order(by, id, |order| {
            if order.status == Status::Processing {
                // If `signed?` returns an error, the order stays ready for another CSR.
                order.status = Status::Ready;
                order.status = Status::Valid(signed?);
            }
            Ok(self.show_order(order))
        })
    }

    /// Checks the CSR in a request, and returns the operation that signs it.
    pub(super) async fn signing(
        &self,
        by: &Requester,
        names: &[String],
        payload: &Value,
    ) -> Result<SignAcmeLeaf, Problem> {
        let request = decode(payload["csr"].as_str().unwrap_or_default()).unwrap_or_default();
        let (key, as_account) = csr::public_key(&request, names)?;
        if self.account_with(&as_account).is_some() {
            return Err(Problem::new("badCSR", "the CSR has the key of an account; use another"));
        }
        let leaf = AcmeLeaf { key, ..self.permit(by, names).await? };
        Ok(SignAcmeLeaf { leaf, account: Some(by.id.clone()) })
    }

    /// Lets the leader sign the CSR in a request.
    async fn sign(
        &self,
        by: &Requester,
        names: &[String],
        payload: &Value,
    ) -> Result<String, Problem> {
        let operation = self.signing(by, names, payload).await?;
        let answer = self.ask_leader(operation).await?;
        let names = names.join(", ");
        tracing::info!(%names, "certificate for {names}: given over ACME");
        Ok(answer.pem)
    }

    pub(super) fn certificate(&self, by: &Requester, id: &str) -> Result<AcmeResponse, Problem> {
        self.with_order(by, id, |order| match &order.status {
            Status::Valid(pem) => {
                Ok(AcmeResponse::ok("application/pem-certificate-chain", pem.clone()))
            }
            _ => Err(Problem::new("orderNotReady", "the certificate is not there yet")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_has_up_to_100_names() {
        let order = |count: usize| {
            let name = |n| json!({"type": "dns", "value": format!("s{n}.service.consul")});
            names_in(&json!({"identifiers": Vec::from_iter((0..count).map(name))}))
        };
        assert!(order(100).is_ok() && order(101).is_err());
    }

    #[test]
    fn an_order_has_only_ascii_names() {
        let order = |name| names_in(&json!({"identifiers": [{"type": "dns", "value": name}]}));
        assert!(order("cafe.web.service.consul").is_ok());
        assert!(order("café.web.service.consul").is_err());
    }

    #[test]
    fn replaces_has_up_to_256_bytes() {
        let order = |bytes: usize| json!({"replaces": format!("AA.{}", "A".repeat(bytes - 3))});
        assert!(replaces_in(&order(256)).is_some() && replaces_in(&order(257)).is_none());
    }
}
