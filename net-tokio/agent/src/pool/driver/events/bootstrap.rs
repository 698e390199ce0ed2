//! Log lines about the bootstrap quorum: its state, the missing servers, and conflicts.

use quorate_core::{BootstrapConflict, BootstrapState, BootstrapStatus, Name, Record};
use tracing::Level;

/// The log line for a new bootstrap status. `None` for a client that does not know a quorum yet.
pub(super) fn line(s: &BootstrapStatus) -> Option<(Level, String)> {
    let text = match s.state {
        BootstrapState::Client => return None,
        BootstrapState::Joining => {
            "waiting for a quorum of other servers (-bootstrap-expect is not set)".to_owned()
        }
        BootstrapState::Waiting if s.missing > 0 => format!(
            "waiting for {} more server{} of {}: have {}",
            s.missing,
            if s.missing == 1 { "" } else { "s" },
            s.expect,
            list(&s.contact)
        ),
        BootstrapState::Waiting => format!("enough servers found: {}", list(&s.contact)),
        BootstrapState::Agreeing if s.awaited.is_empty() => {
            "choosing the initial voters".to_owned()
        }
        BootstrapState::Agreeing => {
            let awaited = s.awaited_names().join(", ");
            format!("choosing the initial voters: no contact with {awaited} (check that they run)")
        }
        BootstrapState::Stale => {
            "stale data directory: this server does not help to choose the initial voters (other \
             servers have seen newer data from it)"
                .to_owned()
        }
        BootstrapState::Final => quorum(s)?,
    };
    Some((Level::INFO, format!("bootstrap: {text}")))
}

fn list(names: &[Name]) -> String {
    names.iter().map(Name::as_str).collect::<Vec<_>>().join(", ")
}

fn quorum(s: &BootstrapStatus) -> Option<String> {
    let q = s.quorum.as_ref()?;
    let voters: Vec<String> = q.voters.iter().map(|v| v.addr.to_string()).collect();
    let cluster = q.cluster;
    let count = voters.len();
    let plural = if count == 1 { "" } else { "s" };
    let part = if s.voter { "one of them" } else { "not one of them" };
    let voters = voters.join(", ");
    Some(format!("quorum {cluster} of {count} voter{plural}: {voters}; this agent is {part}"))
}

/// The log line, with advice, for a `server` with which the local server cannot bootstrap Raft.
pub(super) fn conflict(server: &Record, why: BootstrapConflict) -> String {
    let name = &server.name;
    let addr = server.addr;
    match why {
        BootstrapConflict::Expect { ours, theirs } => format!(
            "bootstrap: different -bootstrap-expect: {name} {addr} has {theirs}, this server has \
             {ours} (the two do not count each other; restart one of them with the same number)"
        ),
        BootstrapConflict::Cluster { ours, theirs } => format!(
            "bootstrap: different quorums: {name} {addr} belongs to {theirs}, this server belongs \
             to {ours} (to merge them, let the servers of one quorum leave, move their data \
             directories away, and start them again to join the other)"
        ),
        BootstrapConflict::Stale => format!(
            "bootstrap: stale data directory: {name} {addr} cannot become a voter, because other \
             servers have seen newer data from it (stop it, move its data directory away, and \
             start it with a new node ID)"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(state: BootstrapState) -> BootstrapStatus {
        let contact = ["agent-one", "agent-two"].map(|n| Name::new(n).unwrap()).to_vec();
        BootstrapStatus { state, expect: 3, contact, missing: 1, ..BootstrapStatus::default() }
    }

    #[test]
    fn the_line_names_the_missing_servers() {
        let text = |s: &BootstrapStatus| line(s).unwrap().1;
        assert_eq!(
            text(&status(BootstrapState::Waiting)),
            "bootstrap: waiting for 1 more server of 3: have agent-one, agent-two"
        );
        let enough = BootstrapStatus { missing: 0, ..status(BootstrapState::Waiting) };
        assert_eq!(text(&enough), "bootstrap: enough servers found: agent-one, agent-two");
        let mut s = status(BootstrapState::Agreeing);
        let id = quorate_core::NodeId::from_bytes([3; 16]);
        s.awaited = vec![(id, Some(Name::new("agent-three").unwrap())), (id, None)];
        assert!(text(&s).contains("no contact with agent-three, 03030303-"), "{}", text(&s));
        assert_eq!(line(&status(BootstrapState::Client)), None);
        assert!(text(&status(BootstrapState::Joining)).contains("waiting for a quorum"));
    }
}
