//! The leader's check of an ACME operation from a client agent.
//!
//! Such an operation has no token. Its authority is the ACME client's signed request, which the
//! agent sends along. Only the agent can check the nonce, so an agent could repeat a request that
//! it has seen. That gets it nothing new, because the request names the key of the certificate or
//! account.

use hyper::Request;
use quorate_agent::handle::AgentHandle;
use quorate_core::NodeId;
use store::{
    access::{Access, Kind, Sender},
    authority::{AccountKey, REVOCATION_PREFIX},
    manage::{
        Manage, Managed,
        ops::{CheckAcmeBinding, Operation as _, PutAcmeAccount, RevokeAcmeLeaf, SignAcmeLeaf},
    },
};

use super::{
    context::{AcmeContext, EVIDENCE},
    message::{Problem, SignedRequest},
    orders::Orders,
};
use crate::upload::Origin;

fn unproven() -> Problem {
    Problem::new("unauthorized", "Permission denied: no ACME client has signed this request")
}

/// The member of the host `sender`, if it has connected from the address that it advertises. The
/// advertised address alone proves nothing, because a host can advertise that of another.
fn confirmed_member(handle: &AgentHandle, sender: &Sender) -> Option<NodeId> {
    let host = handle.access().with_book(|acls| acls.host(sender))?;
    let ip = sender.ip()?;
    let view = handle.view();
    let mut there = view.members().filter(|m| m.record.addr.ip() == ip);
    let own = there.find(|m| host.may(Kind::Node, m.record.name.as_str(), Access::Write))?;
    Some(own.record.id)
}

/// Fails unless an ACME client has asked for the operation `request`, and may do so.
pub(crate) async fn vet(
    handle: &AgentHandle,
    orders: &Orders,
    sender: &Sender,
    request: &mut Manage,
) -> Result<(), Managed> {
    let signed = request.parameter(EVIDENCE).unwrap_or_default().to_owned();
    let (head, ()) = Request::new(()).into_parts();
    let from = Origin { ip: None, is_tls: false };
    let context = AcmeContext {
        handle,
        agent: confirmed_member(handle, sender),
        orders,
        from,
        head: &head,
        body: signed.as_bytes(),
        base: String::new(),
    };
    let checked = context.check_evidence(request).await;
    checked.map_err(|problem| {
        let status = if problem.status.is_server_error() { 500 } else { 403 };
        Managed { status, body: problem.what }
    })
}

impl AcmeContext<'_> {
    async fn check_evidence(&self, request: &mut Manage) -> Result<(), Problem> {
        let signed = &SignedRequest::parse(self.body).map_err(|_| unproven())?;
        if SignAcmeLeaf::ROUTE.is_for(request) {
            let names = SignAcmeLeaf::decode(request).ok_or_else(unproven)?.leaf.names;
            let by = self.requester(signed).await?;
            let payload = signed.payload()?;
            *request = self.signing(&by, &names, &payload).await?.encode(request.random);
            Ok(())
        } else if RevokeAcmeLeaf::ROUTE.is_for(request) {
            *request = self.revocation(signed).await?.0.encode(request.random);
            Ok(())
        } else if PutAcmeAccount::ROUTE.is_for(request) {
            let wanted = PutAcmeAccount::decode(request).ok_or_else(unproven)?;
            if self.asks_for(signed, &wanted).await? { Ok(()) } else { Err(unproven()) }
        } else if CheckAcmeBinding::ROUTE.is_for(request) {
            self.bound_token(signed).await.map(drop)
        } else {
            Err(unproven())
        }
    }

    /// The accessor of the token to which a request for a new account is bound.
    async fn bound_token(&self, signed: &SignedRequest) -> Result<String, Problem> {
        let key = signed.own_key()?;
        let payload = signed.payload()?;
        self.bound(&key, &payload["externalAccountBinding"], &signed.url).await
    }

    /// Whether `signed` asks for exactly this creation, deactivation or key change of an account.
    async fn asks_for(
        &self,
        signed: &SignedRequest,
        wanted: &PutAcmeAccount,
    ) -> Result<bool, Problem> {
        let PutAcmeAccount { id, account, signer } = wanted;
        let key = AccountKey::new(&account.key).ok_or_else(unproven)?;
        let Some(signer) = signer else {
            let accessor = self.bound_token(signed).await?;
            let is_plain = !account.is_deactivated() && !id.starts_with(REVOCATION_PREFIX);
            return Ok(is_plain && accessor == account.accessor && signed.own_key()? == key);
        };
        let by = self.requester(signed).await?;
        let payload = signed.payload()?;
        if by.id != *id || by.key.thumbprint() != *signer {
            Ok(false)
        } else if account.is_deactivated() {
            Ok(payload["status"] == "deactivated" && by.key == key)
        } else {
            Ok(SignedRequest::of(&payload)?.own_key()? == key)
        }
    }
}
