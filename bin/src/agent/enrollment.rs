//! The process of an enrolled agent follows its host: it stays out of a cluster that has removed
//! it, and starts anew with the secrets that `join` writes.

use std::{future::pending, sync::Arc, time::Duration};

use net_tokio::{
    enrollment::{Standing, former_files::has_request, standing},
    handle::AgentHandle,
};
use quorate_host::thread::spawn_blocking;
use tokio::time::sleep;
use tracing::warn;

use super::reload::Replan;
use crate::config::{local_state::LocalState, plan::Plan};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

fn host_token(plan: &Plan) -> Option<String> {
    plan.agent.enrollment.host_token.clone()
}

/// Notes that the host with this token was removed.
async fn note_removal(plan: &Plan, token: String) {
    let Some(dir) = plan.agent.data_dir.clone() else { return };
    let write = move || LocalState::note_removal(&dir, &token);
    if let Ok(Err(e)) = spawn_blocking(write).await {
        warn!(error = %e, "{e}");
    }
}

/// Whether an earlier run has learned that this host was removed.
pub(super) fn is_removed(plan: &Plan) -> bool {
    let (Some(dir), Some(token)) = (&plan.agent.data_dir, host_token(plan)) else { return false };
    LocalState::has_removal(dir, &token)
}

/// Waits for a moment, and reads the configuration again. `None` if it is invalid or has no host
/// token.
async fn next_plan(replan: &Replan) -> Option<Box<Plan>> {
    sleep(POLL_INTERVAL).await;
    let replan = Arc::clone(replan);
    let plan = spawn_blocking(move || replan().ok().map(Box::new)).await.ok()??;
    plan.agent.enrollment.is_on().then_some(plan)
}

/// Waits until the agent has to stop. Returns the plan with its new secrets, or `None` if the host
/// was removed.
pub(super) async fn follow(
    handle: &AgentHandle,
    plan: &Plan,
    replan: &Replan,
) -> Option<Box<Plan>> {
    let Some(own) = host_token(plan) else { return pending().await };
    let mut standing = standing(handle);
    loop {
        let said = standing.wait_for(|said| *said != Standing::Enrolled).await.map(|said| *said);
        // `join` writes the new secrets a moment after the leader has revoked the old ones.
        let new = next_plan(replan).await.filter(|new| host_token(new).as_ref() != Some(&own));
        if new.is_some() {
            return new;
        } else if matches!(said, Ok(Standing::Removed | Standing::Replaced))
            && handle.view().voters() != [handle.info.id]
        {
            note_removal(plan, own).await;
            return None;
        }
    }
}

/// Waits until `adopt`, `rekey` or `join` has given this host other secrets, or `adopt -abort` has
/// undone that. Returns the new plan. The settings are read only while such a command has left its
/// request.
pub(super) async fn until_secrets_change(plan: &Plan, replan: &Replan) -> Box<Plan> {
    let Some(dir) = &plan.agent.data_dir else { return pending().await };
    let mut reported = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let dir = dir.clone();
        let replan = Arc::clone(replan);
        let read = move || has_request(&dir).then(|| replan().map(Box::new));
        match spawn_blocking(read).await.ok().flatten() {
            Some(Ok(new)) if host_token(&new) != host_token(plan) => return new,
            Some(Err(e)) if reported.replace(e.to_string()) != Some(e.to_string()) => {
                warn!(error = %e, "the new secrets of this host are not used: {e}");
            }
            _ => {}
        }
    }
}

/// Takes a removed host out of its cluster. If that fails, the others see a failure.
pub(super) async fn withdraw(handle: &AgentHandle) {
    let is_replaced = *standing(handle).borrow() == Standing::Replaced;
    if is_replaced && !handle.info.role.is_server() {
        // This agent's member may have displaced the failed member of its successor, and then
        // stands for the successor. So withdraw only the services: after a graceful leave, `doctor`
        // would not report the successor's failure, and the successor would expire too early.
        let _ = handle.node().set_records(Vec::new(), true).await;
    } else {
        let _ = handle.leave().await;
    }
}

/// Waits for `join` on a removed host.
pub(super) async fn until_joined(plan: &Plan, replan: &Replan) -> Box<Plan> {
    let node = &plan.agent.name;
    warn!(
        %node,
        "this host is not enrolled: {node} was removed or replaced, so its agent waits; run \
         'quorate join' here with a new invitation, or stop the agent"
    );
    let was_saved = is_removed(plan);
    loop {
        if let Some(new) = next_plan(replan).await
            && (host_token(&new) != host_token(plan) || was_saved && !is_removed(&new))
        {
            return new;
        }
    }
}
