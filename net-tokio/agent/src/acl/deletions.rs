//! A write-ahead record of deleted tokens.
//!
//! The whole copy of the ACLs can be large, so it is saved some time after a change. A deletion is
//! written here before it takes effect, so that a crash in between does not bring the token back.

use std::{collections::BTreeMap, io, path::Path, sync::Mutex};

use quorate_base::persist::{PersistError, checksum::from_json};
use quorate_host::{fs, sync::Lock as _};
use serde::{Deserialize, Serialize};
use store::access::AclReplica;

use super::file::{self, Saved, UNVERIFIED, Written};

const FILE: &str = "deleted-tokens.json";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Content {
    /// The record key of each deleted token, with the index of the last copy of the ACLs that had
    /// it.
    tokens: BTreeMap<String, u64>,
}

/// The deleted tokens that the saved ACLs may still contain. The lock is held while the list is
/// written to disk.
#[derive(Debug, Default)]
pub(super) struct Deletions(Mutex<Content>);

impl Deletions {
    /// Loads the ACLs that an earlier run saved, without the tokens that were deleted after that
    /// save.
    pub(super) fn load_copy(&self, dir: &Path) -> Option<AclReplica> {
        let mut copy = file::load(dir)?;
        let path = dir.join(FILE);
        let read = fs::read(&path).and_then(|bytes| from_json::<Content>(&bytes));
        let content = match read.inspect_err(|e| file::warn_unless_missing(&path, e)) {
            Ok(content) => content,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Some(copy),
            Err(_) => return None,
        };
        content.tokens.keys().for_each(|key| copy.book.set(key, &[]));
        // A snapshot restore may have brought the deleted tokens back at the servers. Reset the
        // index, so that the leader sends all ACLs again.
        copy.index = copy.index.min(UNVERIFIED);
        self.0.locked().tokens = content.tokens.into_keys().map(|key| (key, 0)).collect();
        Some(copy)
    }

    /// Records on disk which tokens are about to be deleted. `index` is that of the copy of the
    /// ACLs that still has them.
    pub(super) fn add(
        &self,
        dir: &Path,
        index: u64,
        keys: Vec<String>,
    ) -> Result<(), PersistError> {
        let mut content = self.0.locked();
        content.tokens.extend(keys.into_iter().map(|key| (key, index)));
        file::save(dir, FILE, &*content)
    }

    /// Saves the copy of the ACLs that `current` returns, then drops the recorded token deletions
    /// that the saved copy already reflects.
    ///
    /// Tokens can be deleted while the copy is written. A deletion must stay on disk as long as the
    /// saved copy may have its token. It is therefore kept if it was recorded during this call, or
    /// for the very index that is being saved.
    pub(super) fn save_copy(
        &self,
        dir: &Path,
        current: impl FnOnce() -> Saved<Written>,
    ) -> Result<(), PersistError> {
        let before = self.0.locked().clone();
        let copy = current();
        file::save(dir, file::FILE, &copy)?;
        let mut content = self.0.locked();
        content.tokens.retain(|key, at| *at == copy.index || before.tokens.get(key) != Some(at));
        if !content.tokens.is_empty() {
            return file::save(dir, FILE, &*content);
        }
        // Ignore a failure: a leftover file only makes the next start fetch all ACLs.
        let _ = fs::remove_file(dir.join(FILE));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_stays_on_disk_until_a_later_copy_is_saved() {
        let dir = tempfile::tempdir().unwrap();
        let deletions = Deletions::default();
        let dir = dir.path();
        let copy = |index| file::saved(&AclReplica { index, ..AclReplica::default() });
        let after_a_crash = || {
            let next = Deletions::default();
            let index = next.load_copy(dir)?.index;
            Some((index, next.0.into_inner().unwrap().tokens.into_keys().collect::<String>()))
        };
        deletions.add(dir, 5, vec!["a".into()]).unwrap();
        deletions.save_copy(dir, || copy(5)).unwrap();
        assert_eq!(after_a_crash(), Some((UNVERIFIED, "a".into())));

        let overtaken = || deletions.add(dir, 7, vec!["b".into()]).map(|()| copy(6)).unwrap();
        deletions.save_copy(dir, overtaken).unwrap();
        assert_eq!(after_a_crash(), Some((UNVERIFIED, "b".into())));

        fs::write(dir.join(FILE), "damaged").unwrap();
        assert_eq!(after_a_crash(), None);
        deletions.save_copy(dir, || copy(8)).unwrap();
        assert_eq!(after_a_crash(), Some((8, String::new())));
    }
}
