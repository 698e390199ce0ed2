//! Prepares the start of a host whose cluster is being adopted, or was.

use quorate_agent::{enrollment::former_files, rpc::keys::FormerReach};
use quorate_base::persist::on_thread;
use quorate_core::wire::{Key, Keyring};
use quorate_host::random;
use store::access::Switch;

use super::{
    config::AgentConfig,
    error::{Service, StartError},
};

/// Carries out what `adopt` or `join` has asked for, and completes the ACL settings of an adopted
/// host. Returns who may connect with the former TLS settings.
pub(super) async fn prepare(
    config: &mut AgentConfig,
    is_adopted: bool,
    has_run: bool,
) -> Result<FormerReach, StartError> {
    let Some(dir) = config.data_dir.clone() else { return Ok(FormerReach::Nobody) };
    let reach = on_thread(move || former_files::prepare(&dir, is_adopted)).await?;
    // While the servers join, the operator can still abort, so the ACLs must stay as they are.
    // Later, an agent without a replica refuses requests, as after `init`. The default policy in
    // the replica outranks this one.
    if is_adopted && reach != FormerReach::Servers {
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
    Ok(reach)
}
