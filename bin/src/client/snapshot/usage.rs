//! `snapshot inspect -kvdetails`: how much space the KV keys below each prefix take.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::Serialize;

use crate::{cli::parse::Parsed, client::error::CommandResult, text};

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Group {
    name: String,
    /// Total size of the keys and values below this prefix, in bytes.
    sum: usize,
    count: usize,
}

pub(super) struct KeyUsage<'a> {
    prefix: &'a str,
    /// Number of path segments that the keys of a group share.
    depth: usize,
    groups: BTreeMap<String, Group>,
}

impl<'a> KeyUsage<'a> {
    /// Returns `None` without `-kvdetails`.
    pub(super) fn from_flags(p: &'a Parsed) -> CommandResult<Option<Self>> {
        let given = p.given("kvdepth").unwrap_or("2");
        let depth =
            given.parse().map_err(|_| format!("-kvdepth must be a number, not '{given}'"))?;
        let prefix = p.one("kvfilter").unwrap_or_default();
        Ok(p.is_on("kvdetails").then(|| Self { prefix, depth, groups: BTreeMap::new() }))
    }

    pub(super) fn add(&mut self, key: &str, value_bytes: usize) {
        if !key.starts_with(self.prefix) {
            return;
        }
        let name = Vec::from_iter(key.split('/').take(self.depth)).join("/");
        let group = self.groups.entry(name.clone()).or_insert(Group { name, sum: 0, count: 0 });
        group.sum += key.len() + value_bytes;
        group.count += 1;
    }

    /// The groups of keys, the largest first.
    pub(super) fn groups(&self) -> Vec<&Group> {
        let mut groups = Vec::from_iter(self.groups.values());
        groups.sort_by_key(|group| Reverse(group.sum));
        groups
    }

    pub(super) fn total(&self) -> usize {
        self.groups.values().map(|group| group.sum).sum()
    }

    pub(super) fn table(&self) -> String {
        let row = |cells: [&str; 3]| cells.map(String::from).to_vec();
        let mut rows = vec![row(["Key Name", "Count", "Size"]), row(["----"; 3])];
        for group in self.groups() {
            rows.push(row([&group.name, &group.count.to_string(), &size(group.sum)]));
        }
        rows.extend([row(["----"; 3]), row(["Total", "", &size(self.total())])]);
        text::table(&rows)
    }
}

/// A size as Consul shows it, such as `12B` or `1.5KB`.
fn size(bytes: usize) -> String {
    let bytes = bytes as u64;
    let units = [(1 << 30, "GB"), (1 << 20, "MB"), (1 << 10, "KB"), (1, "B")];
    let (unit, name) = units.into_iter().find(|(unit, _)| bytes >= *unit).unwrap_or((1, ""));
    let tenths = (10 * bytes + unit / 2) / unit;
    match tenths % 10 {
        0 => format!("{}{name}", tenths / 10),
        rest => format!("{}.{rest}{name}", tenths / 10),
    }
}
