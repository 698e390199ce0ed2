//! Does the IO that management requests need at the local Raft server.
//!
//! The server itself has no sockets and signs nothing. For a login, a certificate, or data that the
//! primary datacenter owns, it responds with a question. This module finds the answer, and submits
//! the request again.

use std::{ops::ControlFlow, sync::Arc};

use quorate_base::task::BoxFuture;
use quorate_certificates::service;
use store::{
    access::{Caller, Sender},
    manage::{
        Manage, Managed, Proof, Question, UNKNOWN_TOKEN,
        ops::{EnrollHost, FetchGossipKeys, SignLeaf},
    },
    server::{Attempt, Call, Request, Response},
};

use crate::{
    federation::replication::Replication, local_server::LocalServer, login::Logins, rpc::keys::Keys,
};

/// Passes requests of any kind to the local Raft server, and answers the server's questions.
pub(crate) struct Management {
    local: Arc<LocalServer>,
    replication: Arc<Replication>,
    logins: Logins,
    keys: Keys,
    /// The DNS domain, for the names in the certificates of services.
    domain: String,
}

impl Management {
    pub(crate) fn new(
        local: Arc<LocalServer>,
        replication: Arc<Replication>,
        logins: Logins,
        keys: Keys,
        domain: String,
    ) -> Self {
        Self { local, replication, logins, keys, domain }
    }

    /// Sends a request to the server in this process.
    pub(crate) async fn ask_self(&self, call: impl Into<Call>) -> Option<Response> {
        self.ask_self_for(None, call.into()).await
    }

    /// Passes the request of the agent `sender` to the local server. `None` is this agent.
    pub(crate) async fn ask_self_for(
        &self,
        sender: Option<Sender>,
        call: Call,
    ) -> Option<Response> {
        let Call { request: Request::Manage(asked), caller, attempt } = call else {
            return self.local.submit_for(sender, call).await;
        };
        self.manage_self(sender, asked, caller, attempt).await
    }

    /// Runs a management request at the local server, and does the IO that the server asks for:
    /// verifying a login, signing a certificate, or contacting the primary datacenter.
    ///
    /// The future is large, so it is boxed: it is compiled once, and KV requests do not copy it.
    #[inline(never)]
    fn manage_self(
        &self,
        sender: Option<Sender>,
        asked: Box<Manage>,
        caller: Caller,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'_, Option<Response>> {
        Box::pin(async move {
            if let Some(primary) = self.replication.primary_for(&asked) {
                return Some(self.replication.forward_change(&caller, &primary, &asked).await);
            }
            let mut proof = None;
            // The request is submitted again after each piece of IO that the server asks for. Allow
            // three tries, because a login is verified again if its auth method changes meanwhile.
            for _ in 0..3 {
                let request = Manage { proof: proof.take(), ..(*asked).clone() };
                let request = Request::Manage(Box::new(request));
                let call = Call { request, caller: caller.clone(), attempt };
                match self.local.submit_for(sender.clone(), call).await? {
                    Response::Ask(question) => {
                        match self.find_out(*question, sender.as_ref(), &asked).await {
                            ControlFlow::Continue(found) => proof = Some(found),
                            ControlFlow::Break(answer) => {
                                return Some(Response::Managed(0, answer));
                            }
                        }
                    }
                    Response::AskPrimary(name) => {
                        return Some(self.replication.forward_change(&caller, &name, &asked).await);
                    }
                    Response::Denied(why) if why == UNKNOWN_TOKEN => {
                        if !self.replication.learn_token(&caller).await {
                            return Some(Response::Denied(why));
                        }
                    }
                    Response::Managed(index, Managed { status: 200, .. })
                        if FetchGossipKeys::ROUTE.is_for(&asked) =>
                    {
                        let body = serde_json::json!(self.keys.in_base64()).to_string();
                        return Some(Response::Managed(index, Managed { status: 200, body }));
                    }
                    Response::Managed(index, here) if asked.reads_global_acls() => {
                        let answer = self.replication.complete_read(&caller, &asked, here).await;
                        return Some(Response::Managed(index, answer));
                    }
                    response => {
                        log_replacement(&asked, &response);
                        return Some(response);
                    }
                }
            }
            Some(Response::Busy)
        })
    }

    /// Verifies a login or signs a certificate for the store, which does no IO or signing itself.
    /// Breaks with the response if the store has nothing more to do.
    async fn find_out(
        &self,
        question: Question,
        sender: Option<&Sender>,
        asked: &Manage,
    ) -> ControlFlow<Managed, Proof> {
        match question {
            Question::Login(question) => {
                let proof = self.logins.handle(question, asked).await?;
                ControlFlow::Continue(Proof::Login(Box::new(proof)))
            }
            Question::Sign(order) => {
                let known = if SignLeaf::ROUTE.is_for(asked) {
                    sender.and_then(Sender::host_tag)
                } else {
                    None
                };
                let host = known.or_else(|| SignLeaf::host_of(asked));
                match service::make_for_host(order, &self.domain, host) {
                    Ok(made) => ControlFlow::Continue(Proof::Made(Box::new(made))),
                    Err(e) => ControlFlow::Break(Managed::failed(e.to_string())),
                }
            }
        }
    }
}

/// Logs on the leader that an enrollment has replaced a host.
fn log_replacement(request: &Manage, response: &Response) {
    if let Response::Managed(_, answer) = response
        && let Some(node) = EnrollHost::replaced(request, answer)
    {
        tracing::warn!(
            %node,
            "host replaced: {node} (another host has enrolled with its name, so its tokens are \
             revoked)"
        );
    }
}
