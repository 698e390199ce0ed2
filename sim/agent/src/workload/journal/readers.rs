//! Readers of the journal that wait while transactions span prefixes, or have a limited token.
//!
//! # Invariants
//!
//! - `journal-watch`: A watcher of a key or prefix gets exactly its part of a transaction that also
//!   writes other prefixes, and no other write ends its wait. Time bound: 0.5 s.
//! - `journal-access`: A token gets all entries of the keys that it may read today, no other
//!   entries, and no authors. A watcher that has lost its prefix gets status 403, and the stream of
//!   a deleted token ends with that status.

use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{
    round::{Keys, Round, keys_in},
    text,
};
use crate::{client::Client, cluster::MANAGEMENT, workload::lookups::WAKE_TIME};

/// How long a watcher asks to wait. The writes of its round take much less time.
const WAIT: Duration = Duration::from_secs(8);

/// The lines of a stream, until it ends or `time` has passed.
async fn lines_of(mut stream: Incoming, time: Duration) -> Vec<Value> {
    let mut bytes = Vec::new();
    let read = async {
        while let Some(Ok(frame)) = stream.frame().await {
            bytes.extend(frame.into_data().unwrap_or_default());
        }
    };
    // A stream that has no error never ends.
    let _ = timeout(time, read).await;
    let lines = bytes.split(|byte| *byte == b'\n');
    lines.filter_map(|line| serde_json::from_slice(line).ok()).collect()
}

impl Round<'_> {
    /// Lets a watcher of the journal and a blocking query wait for a prefix. A transaction then
    /// writes only beside that prefix, and another one both inside and outside it. The keys of the
    /// second one may have no prefix in common at all.
    pub(super) async fn watch_across_prefixes(&mut self) -> Option<()> {
        let prefix = format!("watch/{}/in/", self.name);
        let inside = ["0", "1"].map(|key| format!("{prefix}{key}"));
        let outside = [
            format!("watch/{}/in", self.name),
            format!("watch/{}/out/0", self.name),
            format!("watch/beside-{}", self.name),
            format!("elsewhere/{}", self.name),
        ];
        let first = self.draw_changes(&inside);
        let index = self.write(&first).await?;
        let old_keys = self.keys.clone();
        self.entries.clear();

        let unrelated = self.draw_changes(&outside);
        let mut spanning = self.draw_changes(&inside);
        let other = self.random.pick(&outside);
        spanning.insert(other, Some(self.next_version()));
        let watched_key = spanning.keys().find(|name| name.starts_with(&prefix))?.clone();
        let watches_one_key = self.random.percent(30);
        let selection = match watches_one_key {
            true => format!("key={watched_key}"),
            false => format!("prefix={prefix}"),
        };

        let user = self.user;
        let [watcher, lister] = [(); 2].map(|()| self.some_agent());
        let pauses = [(); 2].map(|()| Duration::from_millis(self.random.between(0, 800)));
        let page_after =
            |cursor: &str| format!("GET /v1/quorate/journal?values&{selection}&after={cursor}");
        let watch = async {
            let line = format!("{}&wait={WAIT:?}", page_after(&index.to_string()));
            (watcher.ask(&line, "").await, user.now())
        };
        let query = async {
            let line = format!("GET /v1/kv/{prefix}?recurse&index={index}&wait={WAIT:?}");
            (lister.send(&line, MANAGEMENT, "".into()).await, user.now())
        };
        let write = async {
            sleep(pauses[0]).await;
            self.write(&unrelated).await?;
            sleep(pauses[1]).await;
            self.write(&spanning).await?;
            Some(user.now())
        };
        let began = user.now();
        let ((page, page_at), (listing, listed_at), written_at) =
            tokio::join!(biased; watch, query, write);
        let written_at = written_at?;
        let is_timed = |round: &Self, client: &Client| {
            round.is_served(client) && written_at + WAKE_TIME < began + WAIT
        };

        if let Some(keys) = listing.ok().as_ref().and_then(keys_in) {
            let mut new_keys: Keys = self.keys.clone();
            new_keys.retain(|name, _| name.starts_with(&prefix));
            let holds = match is_timed(self, &lister) {
                true => keys == new_keys && listed_at <= written_at + WAKE_TIME,
                false => keys == new_keys || keys == old_keys,
            };
            self.check("blocking-query", holds, || {
                format!("{keys:?} at {listed_at:?}, after {spanning:?} at {written_at:?}")
            });
        }

        let page = page.ok()?.json();
        let mut entries = page["Entries"].as_array()?.clone();
        if is_timed(self, &watcher) {
            let holds = !entries.is_empty() && page_at <= written_at + WAKE_TIME;
            self.check("journal-watch", holds, || {
                format!("{selection} gets {page} at {page_at:?}, after a write at {written_at:?}")
            });
        }
        // Whenever the wait has ended, its cursor must be neither behind an entry that the watcher
        // lacks, nor before one that it has.
        let rest = self.some_agent().ask(&page_after(&text(&page["Cursor"])), "").await.ok()?;
        entries.extend(rest.json()["Entries"].as_array()?.iter().cloned());
        self.expect_entries("journal-watch", &selection, &entries, |name| match watches_one_key {
            true => name == watched_key,
            false => name.starts_with(&prefix),
        });
        Some(())
    }

    /// Reads the whole journal with a token that may read some keys and nothing else, while the
    /// other clients write keys, sessions, ACLs and the catalog. The token then gets another prefix
    /// instead of its first one, and is finally deleted while it follows a stream.
    pub(super) async fn read_with_limited_token(&mut self) -> Option<()> {
        let [first, hidden, second] =
            ["a/", "a/hidden/", "b/"].map(|folder| format!("read/{}/{folder}", self.name));
        let names = [&first, &hidden, &second].map(|prefix| format!("{prefix}key"));
        let token = self.create_token(&[(&first, "list"), (&hidden, "deny")]).await?;
        for _ in 0..2 {
            let changes = self.draw_changes(&names);
            self.write(&changes).await?;
            sleep(Duration::from_millis(self.random.between(0, 1000))).await;
        }
        let selection = self.random.pick(&["", "kind=kv", "prefix=read/"]);
        self.expect_only(&token.secret, selection, &names[0]).await?;

        let line = format!("PUT /v1/acl/policy/{}", token.policy_id);
        self.agent.ask(&line, self.policy(&[(&second, "list")])).await.ok()?;
        self.expect_only(&token.secret, selection, &names[2]).await?;
        let lost = self.read(&token.secret, &format!("prefix={first}")).await?;
        self.check("journal-access", lost == Err(403), || {
            format!("the watcher of a prefix that it may no longer read gets {lost:?}")
        });

        let line = format!("GET /v1/quorate/journal?follow&values&after={}", self.start);
        let stream = self.agent.hold_with(&line, &token.secret, String::new()).await?;
        self.agent.ask(&format!("DELETE /v1/acl/token/{}", token.accessor), "").await.ok()?;
        let last = self.draw_changes(&names[2..]);
        let id = self.write(&last).await?;
        self.entries.retain(|entry| entry.id != id);
        let mut lines = lines_of(stream, WAKE_TIME).await;
        let end = lines.last().cloned().unwrap_or_default();
        lines.retain(|line| line["ID"].is_u64());
        if self.is_served(&self.agent) {
            self.expect_entries("journal-access", "a stream", &lines, |name| name == names[2]);
            self.check("journal-access", end["Status"] == 403, || {
                format!("the stream of a deleted token ends with {end}")
            });
        }
        self.check("journal-access", lines.iter().all(|line| line["ID"] != id), || {
            format!("a deleted token gets the change {id}")
        });
        Some(())
    }

    /// Checks that a token gets all entries of one key, no other entry, and no author.
    async fn expect_only(&mut self, token: &str, selection: &str, key: &str) -> Option<()> {
        let entries = match self.read(token, selection).await? {
            Ok(entries) => entries,
            Err(status) => {
                // An agent that has lost its servers may not know the token yet.
                let is_excused = !self.is_served(&self.agent);
                self.check("journal-access", is_excused, || format!("{selection:?} gets {status}"));
                return None;
            }
        };
        let reader = format!("a token for {key} with {selection:?}");
        self.expect_entries("journal-access", &reader, &entries, |name| name == key);
        let is_anonymous = |entry: &&Value| {
            let author = &entry["Author"];
            ["AccessorID", "Description", "Host"]
                .iter()
                .all(|field| text(&author[field]).is_empty())
                && !text(&entry["Text"]).contains("token")
        };
        let revealing = entries.iter().find(|entry| !is_anonymous(entry));
        self.check("journal-access", revealing.is_none(), || {
            format!("{reader} learns an author: {revealing:?}")
        });
        Some(())
    }
}
