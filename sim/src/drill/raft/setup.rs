//! Helpers that start a Raft cluster for a single test, and send an operator's requests to it.

use serde_json::Value;
use store::{
    access::{Caller, Switch},
    manage::{
        Manage, Managed,
        ops::{Operation, TransferLeadership},
    },
    replica::Presence,
    server::{Call, Control, Request, Response},
    state::{Answer, Query, State},
};

use super::{
    cluster::{Cluster, node, read},
    is_healthy,
};
use crate::{
    drill::Checked,
    keyed::{Draws, Purpose},
};

/// The secret of the initial management token.
pub(super) const OPERATOR: &str = "99999999-9999-4999-8999-999999999999";
pub(super) const ANONYMOUS: &str = "00000000-0000-0000-0000-000000000002";
pub(super) const DENY: Switch = Switch { is_on: true, denies: true, lists_need_rule: false };
pub(super) const ALLOW: Switch = Switch { denies: false, ..DENY };

pub(super) fn control(switch: Option<Switch>) -> Control {
    let management = switch.map(|_| OPERATOR.into());
    Control { datacenter: "dc1".into(), switch, management, ..Control::default() }
}

/// Starts a cluster of `size` servers, without waiting for a leader.
pub(super) fn launch(draws: &mut Draws, size: usize, control: Control) -> Cluster {
    Cluster::new(Draws::new(draws.bits(), Purpose::Drill, 0), size, control)
}

pub(super) fn healthy(draws: &mut Draws, size: usize, control: Control) -> Checked<Cluster> {
    let mut cluster = launch(draws, size, control);
    cluster.within(10_000, is_healthy)?;
    cluster.wait(draws.between(50, 500)).map(|()| cluster)
}

/// A healthy cluster without ACLs.
pub(super) fn open(draws: &mut Draws, size: usize) -> Checked<Cluster> {
    healthy(draws, size, control(None))
}

/// Starts a healthy cluster with ACLs enabled and the default policy `deny`.
pub(super) fn closed(draws: &mut Draws, size: usize) -> Checked<Cluster> {
    healthy(draws, size, control(Some(DENY)))
}

/// The string `field` of a JSON response, or an empty string if it is missing.
pub(super) fn text(answer: &Value, field: &str) -> String {
    answer[field].as_str().unwrap_or_default().to_owned()
}

impl Cluster {
    /// Keeps old values out of the journal, so that a snapshot has about the size of the keys.
    pub(super) fn keep_no_values(&mut self) -> Checked {
        let settings = serde_json::json!({ "KeepValues": false });
        self.manage("PUT /v1/quorate/journal/settings", &settings).map(drop)
    }

    pub(super) fn restart(&mut self, n: usize) {
        self.stop(n, Presence::Failed);
        self.start(n);
    }

    pub(super) fn ask_as(&mut self, secret: &str, request: Request) -> Checked<Response> {
        self.ask(Call { caller: Caller::new(secret), ..request.into() })
    }

    pub(super) fn submit(&mut self, secret: &str, request: Manage) -> Checked<Managed> {
        match self.ask_as(secret, Request::Manage(Box::new(request)))? {
            Response::Managed(_, managed) => Ok(managed),
            other => Err(format!("an operator gets {other:?}")),
        }
    }

    /// Sends a request such as `PUT /v1/acl/token` with the token `secret`. Returns the HTTP
    /// status.
    pub(super) fn status(&mut self, secret: &str, line: &str, body: &Value) -> Checked<u16> {
        let request = self.route(line, body);
        Ok(self.submit(secret, request)?.status)
    }

    /// Runs an operation with the management token. It has to succeed.
    pub(super) fn operate<O: Operation>(&mut self, operation: O) -> Checked<O::Output> {
        self.run(OPERATOR, operation)?.map_err(|e| e.to_string())
    }

    pub(super) fn transfer(&mut self, to: usize) -> Checked {
        self.operate(TransferLeadership { id: Some(node(to).to_string()) })?;
        self.expect((0, 300), "the chosen server leads", |c| Ok(c.leader()? == to))
    }

    pub(super) fn snapshot(&mut self) -> Checked<State> {
        match self.ask(self.call(read(Query::Snapshot, false, None)))? {
            Response::Answer(_, Answer::Copy(saved)) => Ok(*saved),
            other => Err(format!("a snapshot is {other:?}")),
        }
    }

    /// Waits for `time` ms, and checks that the leader appends nothing to its log meanwhile.
    pub(super) fn rests(&mut self, time: u64) -> Checked {
        let before = self.replica(self.leader()?)?.last();
        self.wait(time)?;
        ensure_eq!(self.replica(self.leader()?)?.last(), before, "the end of the log at rest");
        Ok(())
    }
}
