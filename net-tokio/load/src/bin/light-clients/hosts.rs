//! Enrolls the simulated hosts, with the requests of `quorate join` and of a starting agent.

use std::{ops::Range, sync::Arc};

use quorate_agent::enrollment::Contact;
use quorate_core::{
    NodeId,
    signed::{SecretKey, Signer},
};
use sha2::{Digest as _, Sha256};
use store::{
    manage::{HostRequest, ops::CredentialRequest},
    state::SessionId,
};

use crate::{Result, Settings, for_each, gossip};

pub(crate) fn uuid(host: u32, purpose: &str) -> SessionId {
    SessionId::from_random(gossip::bytes((host, purpose)))
}

/// The secret of a host's token.
pub(crate) fn token(host: u32) -> String {
    uuid(host, "token").to_string()
}

/// The way to the servers for hosts that have nothing but an invitation.
#[derive(Clone)]
pub(crate) struct Enroller {
    contact: Arc<Contact>,
    invitation: String,
}

impl Enroller {
    pub(crate) async fn new(settings: &Settings) -> Result<Self> {
        let contact = Arc::new(Contact::find(&settings.invitation).await?);
        Ok(Self { contact, invitation: settings.invitation.secret() })
    }

    /// Registers a host's token, and returns the keys with which the host signs its gossip.
    pub(crate) async fn enroll(&self, node: String, id: NodeId, token: String) -> Result<Signer> {
        let invitation = Some(self.invitation.clone());
        let host = HostRequest { node, token, invitation, ..HostRequest::default() };
        self.contact.enroll(&host).await?;
        let key = SecretKey::from_seed(Sha256::digest(&host.token).into());
        let request = CredentialRequest {
            node: host.node,
            token: host.token,
            member: id,
            key: key.public(),
            ca: None,
            cluster: None,
            services: None,
            tokens: Default::default(),
            held: Default::default(),
        };
        Ok(self.contact.credential(request).await?.signer(key))
    }

    /// Enrolls simulated hosts. Returns the number of each with its keys, in any order.
    pub(crate) async fn enroll_all(&self, hosts: Range<u32>) -> Result<Vec<(u32, Signer)>> {
        let enroll = |host| {
            let enroller = self.clone();
            async move {
                let signer = enroller.enroll(gossip::name(host), gossip::id(host), token(host));
                Ok((host, signer.await?))
            }
        };
        for_each(hosts, enroll).await
    }
}
