//! Tells the operator what an evicted host may keep through its invitation.

use serde_json::Value;
use store::manage::ops::HostSummary;

use crate::client::http::Client;

/// Maximum number of other hosts that the warning names.
const MAX_NAMED: usize = 20;

/// The warning for the eviction of `host`. It is empty if the host's invitation has admitted no
/// other host, and admits none any more. A failed request must not stop the eviction.
pub(super) async fn warning(client: &Client, host: &HostSummary) -> String {
    let Some(id) = &host.invitation else { return String::new() };
    let node = &host.node;
    let invitations = client.get::<Vec<Value>>("/v1/quorate/invitations").await;
    let hosts = client.get::<Vec<HostSummary>>("/v1/quorate/hosts").await;
    let (Ok(invitations), Ok(hosts)) = (invitations, hosts) else {
        return format!(
            "Warning: cannot check the invitation {id} of {node}. Look for it in 'quorate invite \
             -list' and 'quorate hosts -format=json'.\n"
        );
    };
    let mut text = String::new();
    if invitations.iter().any(|one| one["ID"] == **id && one["Status"] == "open") {
        text += &format!(
            "Warning: the invitation of {node} is still open, so that host can enroll again. If \
             you do not trust it, run 'quorate invite -revoke={id}'.\n"
        );
    }
    let others = hosts.iter().filter(|one| one.invitation == host.invitation && one.node != *node);
    let others = Vec::from_iter(others.map(|one| one.node.as_str()));
    if !others.is_empty() {
        let (named, rest) = others.split_at(others.len().min(MAX_NAMED));
        let mut names = named.join(", ");
        if !rest.is_empty() {
            names += &format!(", and {} more in 'quorate hosts -format=json'", rest.len());
        }
        text += &format!(
            "Warning: these hosts also come from the invitation {id}: {names}. Evict those that \
             you do not know, because {node} may have enrolled them.\n"
        );
    }
    text
}
