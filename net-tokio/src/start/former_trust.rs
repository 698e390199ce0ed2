//! Prepares the start of a host whose cluster is being adopted, or was.

use quorate_agent::{enrollment::former_files, rpc::keys::FormerReach};
use quorate_base::persist::on_thread;
use store::access::Switch;

use super::{config::AgentConfig, error::StartError};

/// Carries out what `adopt` or `join` has asked for, and completes the ACL settings of an adopted
/// host. Returns who may connect with the former TLS settings.
pub(super) async fn prepare(
    config: &mut AgentConfig,
    is_adopted: bool,
) -> Result<FormerReach, StartError> {
    let Some(dir) = config.data_dir.clone() else { return Ok(FormerReach::Nobody) };
    let reach = on_thread(move || former_files::prepare(&dir, is_adopted)).await?;
    // While the servers join, the operator can still abort, so the ACLs must stay as they are.
    // Later, an agent without a replica refuses requests, as after `init`. The default policy in the
    // replica outranks this one.
    if is_adopted && reach != FormerReach::Servers {
        let lists_need_rule = config.access.switch.is_some_and(|switch| switch.lists_need_rule);
        config.access.switch = Some(Switch { is_on: true, denies: true, lists_need_rule });
    }
    Ok(reach)
}
