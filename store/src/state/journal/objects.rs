//! What the journal keeps of the state outside its two tables: sessions, TTLs and Raft servers.

use serde_json::{Value, json};

use super::change::{Change, Kind, Scope, Side, title};
use crate::{
    encoding::to_json,
    state::{own::Key, servers::Server, sessions::Session},
};

fn side(fields: &Value) -> Side {
    Side { value: Some(to_json(fields).into_boxed_slice().into()), ..Side::default() }
}

impl Change {
    pub(in crate::state) fn session_created(session: &Session) -> Self {
        let Session { id, name, node, ttl, behavior, .. } = session;
        let fields = json!({ "name": name, "node": node, "ttl": ttl, "behavior": behavior });
        let label = if name.is_empty() { String::new() } else { format!(" ({name})") };
        Self {
            kind: Kind::Session,
            id: id.to_string().into(),
            title: title(format!("{id}{label}")),
            scopes: vec![Scope::Session(node.clone())],
            before: None,
            after: Some(side(&fields)),
        }
    }

    pub(in crate::state) fn session_ended(session: &Session) -> Self {
        let mut change = Self::session_created(session);
        change.before = change.after.take();
        change
    }

    /// A key has got, renewed or lost its TTL. The deadlines are in milliseconds since 1970.
    pub(in crate::state) fn of_ttl(key: Key, old: Option<u64>, new: Option<u64>) -> Self {
        let until = |end: u64| Side { expires: Some(end), ..Side::default() };
        Self {
            kind: Kind::Ttl,
            id: key,
            title: String::new(),
            scopes: Vec::new(),
            before: old.map(until),
            after: new.map(until),
        }
    }

    /// A server was added to the Raft configuration, promoted or removed.
    pub(in crate::state) fn of_server(
        node_id: String,
        name: Option<String>,
        old: Option<&Server>,
        new: Option<&Server>,
    ) -> Self {
        let role = |server: &Server| side(&json!({ "is_voter": server.is_voter }));
        Self {
            kind: Kind::Server,
            id: node_id.as_str().into(),
            title: name.unwrap_or(node_id),
            scopes: vec![Scope::Operator],
            before: old.map(role),
            after: new.map(role),
        }
    }
}
