//! Sends the changes of the operator and of the client to the leader. Both use one connection, so
//! that a change of the client can follow before the leader's view has the operator's.

use std::{io, time::Duration};

use quorate_agent::rpc::{
    message::{Request, Response},
    raw::RawConnection,
};
use quorate_core::catalog::{Entry, RecordKey, RecordKind};
use store::{
    access::Caller,
    manage::ops::{ListExternal, WriteExternal},
    server::{self, Call},
    state::{
        Command, Outcome,
        external::{ExternalChange, Verdict},
    },
};
use tokio::time::sleep;

use super::{
    super::{client::connect, requests::operation, targets::Knowledge},
    changes::WriteGenerator,
    model::{Log, Token, body},
};
use crate::cluster::MANAGEMENT;

/// How often the contested IDs change hands in one stage.
const ARRANGEMENTS: usize = 10;
/// Number of the client's changes after each arrangement.
const CHANGES: usize = 8;
/// A pause in which the leader's view catches up with the log.
const CATCH_UP: Duration = Duration::from_millis(300);
/// The kinds of records that agents remove by themselves.
const TRANSIENT: [RecordKind; 3] = [RecordKind::TEMPORARY, RecordKind::REMOVAL, RecordKind::TAGS];

struct Leader(RawConnection);

impl Leader {
    async fn ask(&mut self, token: &str, request: server::Request) -> io::Result<server::Response> {
        let call = Call { request, caller: Caller::new(token), attempt: None };
        match self.0.ask(&[Request::Store(call)]).await?.remove(0) {
            Response::Store(response) => Ok(response),
            other => Err(io::Error::other(format!("the leader answers {other:?}"))),
        }
    }

    async fn log(&mut self) -> io::Result<Log> {
        let mut log = Log::new();
        let mut after = None;
        loop {
            let response = self.ask("", operation(ListExternal { after })).await?;
            let server::Response::Managed(_, answer) = response else {
                return Err(io::Error::other(format!("the leader lists {response:?}")));
            };
            let page = answer.decode::<ListExternal>().map_err(io::Error::other)?.0;
            let Some(last) = page.last() else { return Ok(log) };
            after = Some(last.key.clone());
            log.extend(page.into_iter().map(|record| (record.key.clone(), record)));
        }
    }

    /// Returns the keys of the changed records, or `None` if the write is refused.
    async fn write(
        &mut self,
        token: &str,
        request: server::Request,
    ) -> io::Result<Option<Vec<RecordKey>>> {
        let verdict = match self.ask(token, request).await? {
            server::Response::Managed(_, answer) => {
                answer.decode::<WriteExternal>().ok().map(|v| v.0)
            }
            server::Response::Written(_, Outcome::Found(found)) => {
                found.last().and_then(Verdict::from_found)
            }
            _ => None,
        };
        let Some(Verdict::Written(_, changed)) = verdict else { return Ok(None) };
        Ok(Some(changed.into_iter().map(|(key, _)| key).collect()))
    }

    /// As the operator, replaces all that is not in the `initial` log by `records`.
    async fn arrange(&mut self, initial: &Log, records: Vec<Entry>) -> io::Result<Log> {
        let live = self.log().await?.into_values().filter(|record| record.body.is_some());
        let added = live.filter(|record| body(initial, &record.key).is_none());
        let writes = added.map(|record| (record.key, None)).chain(records).collect();
        let change = ExternalChange { writes, now_ms: u64::MAX, ..ExternalChange::default() };
        // An agent that withdraws a request at the same moment makes the change outdated.
        for _ in 0..3 {
            let request = operation(WriteExternal { change: change.clone() });
            if self.write(MANAGEMENT, request).await?.is_some() {
                return self.log().await;
            }
        }
        Err(io::Error::other(format!("the operator cannot write {change:?}")))
    }
}

/// The result of a stage in which the client has got nothing that is forbidden.
pub(super) struct Stage {
    /// The log before the stage.
    pub(super) initial: Log,
    /// The log after the operator's last write.
    pub(super) arranged: Log,
    /// Number of records that the client has changed.
    pub(super) accepted: usize,
}

/// Runs one stage. Fails at the first change that the model forbids. The first two `tokens` are
/// used most.
pub(super) async fn contest(
    known: Knowledge,
    mut changes: WriteGenerator,
    tokens: [Token; 4],
) -> io::Result<Stage> {
    let mut leader = Leader(connect(&known, known.leader, true).await?);
    let mut stage = Stage { initial: leader.log().await?, arranged: Log::new(), accepted: 0 };
    for _ in 0..ARRANGEMENTS {
        let mut before = leader.arrange(&stage.initial, changes.arrangement()).await?;
        let stale = std::mem::replace(&mut stage.arranged, before.clone());
        for _ in 0..CHANGES {
            let token = changes.usually(&tokens[..2], &tokens[2..]);
            let change = changes.change(&before, &stale);
            let request = if changes.random.percent(50) {
                operation(WriteExternal { change: change.clone() })
            } else {
                server::Request::Write(Command::Keys(vec![change.to_op()]))
            };
            let written = leader.write(&token.secret, request).await?.unwrap_or_default();
            stage.accepted += written.len();
            let after = leader.log().await?;
            if let Some(key) = forbidden(&token, &before, &after, &written) {
                return Err(io::Error::other(format!("{token:?} changes {key:?} with {change:?}")));
            }
            before = after;
        }
        sleep(CATCH_UP).await;
    }
    Ok(stage)
}

/// A record that the log has lost, or that differs in a way that `token` does not allow.
fn forbidden<'a>(
    token: &Token,
    before: &'a Log,
    after: &'a Log,
    written: &[RecordKey],
) -> Option<&'a RecordKey> {
    let lost = before.keys().find(|key| !after.contains_key(key));
    let mut changed = after.keys().filter(|key| body(before, key) != body(after, key));
    lost.or_else(|| {
        changed.find(|key| {
            let new = body(after, key);
            let is_withdrawn =
                new.is_none() && TRANSIENT.contains(&key.kind) && !written.contains(key);
            !is_withdrawn && !token.allows(before, key, new)
        })
    })
}

/// Removes all records that are not in the `initial` log.
pub(super) async fn clear(known: Knowledge, initial: Log) -> io::Result<()> {
    let mut leader = Leader(connect(&known, known.leader, true).await?);
    leader.arrange(&initial, Vec::new()).await.map(drop)
}
