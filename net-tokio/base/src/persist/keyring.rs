//! The keyring file: a JSON list of keys in base64, the primary one first, as Consul writes
//! `serf/local.keyring`. Readable by its owner only, and replaced as a whole.
//!
//! The format has no place for a checksum, so a second file holds it. Operators and older versions
//! change the keyring without updating that file, so a wrong checksum causes only a warning.

use std::path::Path;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::wire::{Key, KeyError, Keyring};
use quorate_host::fs;

use super::{
    DataDir, PersistError, checksum::Checksum, io_error, read_file, replace_file, sync_dir,
};
use crate::text;

/// The path of the keyring file, relative to the data directory.
pub const KEYRING: &str = "serf/local.keyring";
const FOLDER: &str = "serf";
const FILE: &str = "local.keyring";
const CHECKSUM: &str = "local.keyring.checksum";
/// Maximum file size in bytes, enough for a full keyring with whitespace.
const MAX_BYTES: usize = 4096;

/// Why a keyring file is invalid. The messages never quote the file, because it holds secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyringFault {
    /// The file is not a JSON list of strings.
    #[error("it is not a JSON list of keys")]
    Json,
    /// The list of keys is empty.
    #[error("it has no key")]
    Empty,
    /// The entry at this position, counted from 1, is not Base64.
    #[error("key {0} is not base64")]
    Base64(usize),
    /// The entry at this position, counted from 1, is not a usable gossip key.
    #[error("key {0}: {1}")]
    Key(usize, KeyError),
}

fn parse(bytes: &[u8]) -> Result<Keyring, KeyringFault> {
    let json = text::decode(bytes).map_err(|_| KeyringFault::Json)?;
    let texts: Vec<String> = serde_json::from_str(&json).map_err(|_| KeyringFault::Json)?;
    let mut ring: Option<Keyring> = None;
    for (i, text) in texts.iter().enumerate() {
        let n = i + 1;
        let raw = text::key_bytes(text).map_err(|_| KeyringFault::Base64(n))?;
        let key = Key::new(&raw).map_err(|e| KeyringFault::Key(n, e))?;
        match &mut ring {
            None => ring = Some(Keyring::new(key)),
            Some(r) => r.install(key).map_err(|e| KeyringFault::Key(n, e))?,
        }
    }
    ring.ok_or(KeyringFault::Empty)
}

fn print(ring: &Keyring) -> Vec<u8> {
    let keys: Vec<String> = ring.keys().map(|k| STANDARD.encode(k.reveal())).collect();
    // Serializing a list of strings cannot fail.
    let mut out = serde_json::to_vec_pretty(&keys).unwrap_or_default();
    out.push(b'\n');
    out
}

impl DataDir {
    pub(super) fn load_keys(&self) -> Result<Option<Keyring>, PersistError> {
        let path = self.path.join(KEYRING);
        let Some(bytes) = read_file(&path, MAX_BYTES)? else { return Ok(None) };
        let ring = parse(&bytes).map_err(|fault| PersistError::Keyring { path, fault })?;
        if !self.has_checksum_of(&ring) {
            tracing::warn!(
                path = %self.path.join(KEYRING).display(),
                "{} is damaged or was edited: the checksum is wrong; if this agent cannot reach \
                 its cluster, copy the file from another agent; if it can, remove {CHECKSUM}",
                self.path.join(KEYRING).display()
            );
        }
        Ok(Some(ring))
    }

    /// Whether the checksum file matches these keys. A missing checksum counts as a match.
    fn has_checksum_of(&self, ring: &Keyring) -> bool {
        let saved = read_file(&self.path.join(FOLDER).join(CHECKSUM), MAX_BYTES).ok().flatten();
        saved.is_none_or(|saved| saved == Checksum::LINE.of(&print(ring)).as_bytes())
    }

    /// The gossip keys in the keyring file, if an agent with gossip encryption has saved any.
    pub const fn keys(&self) -> Option<&Keyring> {
        self.keys.as_ref()
    }

    /// Stops saving gossip keys to disk. An existing keyring file is ignored, but not deleted.
    pub fn forget_keys(&mut self) {
        self.forgets_keys = true;
        if self.keys.take().is_some() {
            tracing::warn!(
                path = %self.path.join(KEYRING).display(),
                "the saved keyring has no effect, because disable_keyring_file is set: {} (remove \
                 it if no key may be on disk)",
                self.path.join(KEYRING).display()
            );
        }
    }

    /// Saves the keyring, unless it is unchanged or [`Self::forget_keys`] was called.
    ///
    /// # Errors
    /// Fails if the keyring file cannot be replaced. The file is never left half written.
    pub fn save_keys(&mut self, ring: &Keyring) -> Result<(), PersistError> {
        if self.forgets_keys {
            return Ok(());
        }
        let folder = self.path.join(FOLDER);
        if self.keys.as_ref() != Some(ring) {
            // A crash must not leave the new keys with the old checksum.
            let _ = fs::remove_file(folder.join(CHECKSUM));
            self.write_keys(&folder, ring)?;
        }
        if !fs::exists(folder.join(CHECKSUM)) {
            // Ignore a failure, so that the agent can start on a full disk. The next save retries.
            let _ =
                replace_file(&folder, CHECKSUM, Checksum::LINE.of(&print(ring)).as_bytes(), true);
        }
        Ok(())
    }

    fn write_keys(&mut self, folder: &Path, ring: &Keyring) -> Result<(), PersistError> {
        fs::create_dir_all(folder).map_err(|e| io_error("create", folder, e))?;
        // Sync even if the folder existed: an earlier run may have crashed right after creating it.
        sync_dir(&self.path)?;
        replace_file(folder, FILE, &print(ring), true)?;
        self.keys = Some(ring.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u8) -> Key {
        Key::new(&[n; 32]).unwrap()
    }

    #[test]
    fn keys_come_back_in_their_order_and_only_the_owner_reads_them() {
        let place = tempfile::tempdir().unwrap();
        let (mut dir, _) = DataDir::open(place.path(), None).unwrap();
        assert_eq!(dir.keys(), None);
        let mut ring = Keyring::new(key(1));
        ring.install(key(2)).unwrap();
        ring.use_key(&key(2)).unwrap();
        dir.save_keys(&ring).unwrap();
        let path = place.path().join(KEYRING);
        let text = std::fs::read_to_string(&path).unwrap();
        let [one, two] = [1, 2].map(|n| STANDARD.encode([n; 32]));
        assert_eq!(text, format!("[\n  \"{two}\",\n  \"{one}\"\n]\n"));
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt as _;
            assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        drop(dir);
        let (dir, _) = DataDir::open(place.path(), None).unwrap();
        assert_eq!(dir.keys(), Some(&ring));
        assert!(dir.has_checksum_of(&ring) && !dir.has_checksum_of(&Keyring::new(key(2))));
    }

    #[test]
    fn a_file_that_windows_has_saved_is_read() {
        let json = format!("\u{feff}[\r\n  \"{}\"\r\n]\r\n", STANDARD.encode([1; 32]));
        let utf16: Vec<u8> = json.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [json.as_bytes(), &utf16] {
            assert_eq!(parse(bytes), Ok(Keyring::new(key(1))));
        }
    }

    #[test]
    fn what_is_no_keyring_is_named_with_the_way_out() {
        let place = tempfile::tempdir().unwrap();
        std::fs::create_dir(place.path().join(FOLDER)).unwrap();
        let short = STANDARD.encode([1; 5]);
        for (text, part) in [
            ("", "not a JSON list"),
            ("{}", "not a JSON list"),
            ("[]", "has no key"),
            ("[\"?\"]", "key 1 is not base64"),
            (&*format!("[\"{short}\"]"), "key 1: the key is 5 bytes long"),
        ] {
            std::fs::write(place.path().join(KEYRING), text).unwrap();
            let e = DataDir::open(place.path(), None).unwrap_err().to_string();
            assert!(e.contains(part) && e.contains(KEYRING) && e.contains("-encrypt"), "{e}");
            assert!(!e.contains(&short), "{e}");
        }
    }
}
