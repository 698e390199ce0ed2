//! Prepares the start of a host whose cluster is being adopted or rekeyed, or was.

use quorate_agent::{
    enrollment::former_files::{self, FormerTokens},
    rpc::keys::FormerReach,
};
use quorate_base::persist::on_thread;
use quorate_core::wire::{Key, Keyring};
use quorate_host::random;
use store::{access::Switch, manage::ops::AdoptionSecrets};

use super::{
    config::AgentConfig,
    error::{Service, StartError},
};

/// What a host keeps from before its adoption or rekeying.
#[derive(Default)]
pub(super) struct FormerTrust {
    /// Who may connect with the former TLS settings.
    pub(super) reach: FormerReach,
    /// In a rekeying: the host's former tokens, and then its new ones.
    pub(super) tokens: Option<[FormerTokens; 2]>,
}

/// The tokens that `rekey` or `join` has written to this host's files.
fn new_tokens(config: &AgentConfig) -> FormerTokens {
    let host = config.enrollment.host_token.clone().unwrap_or_default();
    let issuer = config.tls.auto_encrypt.as_ref().and_then(|auto| auto.issuer.as_ref());
    let ca = issuer.and_then(|issuer| issuer.authority.as_ref());
    let management = ca.map(|ca| AdoptionSecrets::new(&ca.to_pem()).management_token(&host));
    FormerTokens { host, management }
}

/// Carries out what `adopt`, `rekey` or `join` has asked for, and completes the ACL settings.
pub(super) async fn prepare(
    config: &mut AgentConfig,
    is_adopted: bool,
    has_run: bool,
) -> Result<FormerTrust, StartError> {
    let Some(dir) = config.data_dir.clone() else { return Ok(FormerTrust::default()) };
    let token = config.enrollment.host_token.clone();
    let (reach, former) = on_thread(move || {
        let former = token.map(|token| former_files::prepare_rekeying(&dir, &token)).transpose()?;
        let former = former.flatten();
        former_files::prepare(&dir, is_adopted || former.is_some()).map(|reach| (reach, former))
    })
    .await?;
    let tokens = former.map(|former| [former, new_tokens(config)]);
    if tokens.is_some() && reach != FormerReach::Nobody {
        // As the leader, this server would write its new management token into the log too early.
        config.access.management = None;
    }
    // While the servers join, the operator can still abort, so the ACLs must stay as they are.
    // Later, an agent without a replica refuses requests, as after `init`. The default policy in
    // the replica outranks this one.
    if is_adopted && (reach != FormerReach::Servers || tokens.is_some()) {
        let lists_need_rule = config.access.switch.is_some_and(|switch| switch.lists_need_rule);
        config.access.switch = Some(Switch { is_on: true, denies: true, lists_need_rule });
    }
    // With the data directory, the host has lost its keyring. Its settings must not bring plaintext
    // back, so it starts with a key that nobody has, and a server sends it the current ones.
    if is_adopted && !has_run && config.keys.iter().flat_map(Keyring::keys).any(Key::is_none) {
        let mut bytes = [0; 32];
        let failed = |reason: String| StartError::Server { service: Service::GossipUdp, reason };
        random::fill(&mut bytes).map_err(|e| failed(e.to_string()))?;
        config.keys = Some(Keyring::new(Key::new(&bytes).map_err(|e| failed(e.to_string()))?));
    }
    Ok(FormerTrust { reach, tokens })
}
