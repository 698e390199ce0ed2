//! The copy of tokens, policies and rules in the data directory. It is read and written entry by
//! entry, because an agent has little memory.

use std::{
    cell::RefCell,
    fmt,
    io::{self, BufReader},
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use quorate_base::persist::{
    PersistError,
    checksum::{Checksum, write_json},
    replace_file_with,
};
use quorate_host::fs::{self, File, WriteOptions};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor},
};
use serde_json::Value;
use store::access::{AclReplica, AclState};

pub(super) const FILE: &str = "access.json";
/// The Raft index given to loaded ACLs that may differ from the leader's. No real ACL state has
/// this index, so the leader answers the next query with all records instead of only the changes.
pub(super) const UNVERIFIED: u64 = 1;

#[derive(Serialize, Deserialize)]
pub(super) struct Saved<T> {
    pub(super) index: u64,
    /// When the leader last confirmed that these ACLs are current, in milliseconds since 1970.
    confirmed: u64,
    /// Whether `entries` includes the revocation records. Version 0.5.0 drops those but keeps the
    /// index, so ACLs saved without this flag must be fetched from the leader again.
    #[serde(default)]
    has_revocations: bool,
    /// Whether `entries` would include the switch for enforcement, which version 0.6 drops.
    #[serde(default)]
    has_enforcement: bool,
    /// Whether `entries` would include the revocations of other datacenters, which version 0.7
    /// drops.
    #[serde(default)]
    has_elsewhere: bool,
    /// The ACL records (tokens, policies and so on), by their key in the store.
    entries: T,
}

pub(super) struct Written(RefCell<Box<dyn Iterator<Item = (String, Vec<u8>)>>>);

impl Serialize for Written {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.borrow_mut().by_ref().filter_map(|(key, value)| {
            let value: Value = serde_json::from_slice(&value).ok()?;
            Some((key, value))
        }))
    }
}

struct Read(AclState);

impl<'de> Deserialize<'de> for Read {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(AclState::default()))
    }
}

impl<'de> Visitor<'de> for Read {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("entries")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, value)) = map.next_entry::<String, Value>()? {
            self.0.set_lazily(&key, value.to_string().as_bytes());
        }
        Ok(self)
    }
}

/// Reads the copy of the ACLs that an earlier run saved. Returns `None` if the file is missing or
/// unreadable. The latter is only logged, because the servers can send a new copy.
pub(super) fn load(dir: &Path) -> Option<AclReplica> {
    let path = dir.join(FILE);
    read(&path).inspect_err(|e| warn_unless_missing(&path, e)).ok()
}

pub(super) fn exists(dir: &Path) -> bool {
    fs::exists(dir.join(FILE))
}

pub(super) fn warn_unless_missing(path: &Path, e: &io::Error) {
    if e.kind() != io::ErrorKind::NotFound {
        let path = path.display();
        tracing::warn!(
            %path, error = %e,
            "access rules not read: {path}: {e} (fetching them from the servers)"
        );
    }
}

fn read(path: &Path) -> io::Result<AclReplica> {
    let mut file = File::open(path)?;
    let is_verified = Checksum::JSON.verify_file(&file)?;
    file.rewind()?;
    let saved: Saved<Read> = serde_json::from_reader(BufReader::new(file))?;
    let is_complete =
        is_verified && saved.has_revocations && saved.has_enforcement && saved.has_elsewhere;
    Ok(AclReplica {
        book: saved.entries.0,
        index: if is_complete { saved.index } else { saved.index.min(UNVERIFIED) },
        confirmed: Some(UNIX_EPOCH + Duration::from_millis(saved.confirmed)),
    })
}

/// Takes a snapshot of the agent's ACLs for writing to disk. Later updates do not affect it.
pub(super) fn saved(copy: &AclReplica) -> Saved<Written> {
    let confirmed = copy.confirmed.and_then(|t| t.duration_since(UNIX_EPOCH).ok());
    Saved {
        index: copy.index,
        confirmed: confirmed.map_or(0, |t| u64::try_from(t.as_millis()).unwrap_or(0)),
        has_revocations: true,
        has_enforcement: true,
        has_elsewhere: true,
        entries: Written(RefCell::new(Box::new(copy.book.entries()))),
    }
}

/// Writes the copy of the ACLs, or the list of deleted tokens. If the write fails, the outdated
/// copy could bring deleted tokens back after a restart, so it is truncated, which needs no disk
/// space. The empty file tells the next run that the cluster has servers.
pub(super) fn save(dir: &Path, name: &str, saved: &impl Serialize) -> Result<(), PersistError> {
    replace_file_with(dir, name, true, |file| write_json(file, saved)).inspect_err(|_| {
        // If even truncating fails, the disk accepts no change at all, so nothing can be done.
        let path = dir.join(FILE);
        let _ = File::open_with(&path, WriteOptions::NEW)
            .and_then(|empty| empty.sync_all())
            .or_else(|_| fs::remove_file(&path))
            .and_then(|()| File::open(dir)?.sync_all());
    })
}
