//! A client that writes more at once than the servers' links or disks can carry.
//!
//! At the step `burst n4 128`, a client at n4 writes 40 values of 128 KiB at once.
//!
//! # Invariants
//!
//! - `overload`: In a burst of large writes, some succeed, and all others get status 429 and have
//!   no effect.

use hyper::body::Bytes;

use super::User;
use crate::cluster::MANAGEMENT;

/// The number of concurrent writes in a burst.
const WRITES: usize = 40;

impl User {
    /// Writes many values of `kib` KiB at once. Each write must succeed or get status 429, and must
    /// take effect accordingly. Meanwhile, the other clients check that they are still served.
    pub(crate) async fn burst(&self, kib: usize) -> Option<()> {
        let began = self.now();
        let epoch = self.checks().begin()?;
        let prefix = format!("burst/{}/", began.as_millis());
        let value = Bytes::from(vec![b'x'; kib << 10]);
        self.checks().conditions.set_overloaded(true);
        let start = |number| {
            let client = self.client.clone();
            let line = format!("PUT /v1/kv/{prefix}{number}");
            let value = value.clone();
            tokio::task::spawn_local(async move { client.send(&line, MANAGEMENT, value).await })
        };
        let mut results = Vec::new();
        for write in Vec::from_iter((0..WRITES).map(start)) {
            results.push(write.await.expect("a write does not panic"));
        }
        self.checks().conditions.set_overloaded(false);
        let statuses = Vec::from_iter(results.iter().map(|r| r.as_ref().ok().map(|r| r.status)));
        let written = statuses.iter().filter(|status| **status == Some(200)).count();
        self.see(format!("{written} of {WRITES} large writes succeed"));
        let spared = self.checks().conditions.spared_since(self.host());
        if spared.is_some_and(|since| since <= began) {
            let failed = statuses.iter().position(|status| !matches!(status, Some(200 | 429)));
            self.checks().check("overload", written > 0 && failed.is_none(), || {
                format!("{written} writes succeed, and one gets {:?}", results[failed.unwrap_or(0)])
            });
        }
        let keys = self.client.ask("GET /v1/kv/?keys", "").await.ok()?.text();
        for (number, status) in statuses.into_iter().enumerate() {
            let exists = keys.contains(&format!("\"{prefix}{number}\""));
            let why = || format!("{prefix}{number} exists: {exists}, after the status {status:?}");
            match status {
                Some(200) => self.check_in(epoch, "lost-write", exists, why),
                Some(429) => self.check_in(epoch, "overload", !exists, why),
                _ => {}
            }
        }
        self.client.ask(&format!("DELETE /v1/kv/{prefix}?recurse"), "").await.ok().map(drop)
    }
}
