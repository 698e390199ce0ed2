//! The note beside an encrypted scheduled snapshot. All functions block.
//!
//! A server has no key for its own encrypted files. But after a restart, it must know whether the
//! newest file is intact, and from which Raft log the files come. So it notes that when it has
//! verified a file. A note has no secrets, and no restore needs it.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_base::input::read_file;
use quorate_host::fs::{File, WriteOptions};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use store::state::Servers;

/// What the server knows about a snapshot file.
#[derive(Serialize, Deserialize)]
pub(super) struct Note {
    /// The Raft servers that the snapshot lists.
    pub(super) servers: Servers,
    /// The value of `snapshots.recipients` when the file was saved, separated by commas.
    pub(super) recipients: String,
    /// The SHA-256 hash of the encrypted file, in Base64.
    pub(super) hash: String,
}

impl Note {
    /// The path of the note for `snapshot`. It is hidden, so that `*` copies only snapshots.
    pub(super) fn path(snapshot: &Path) -> PathBuf {
        let name = snapshot.file_name().unwrap_or_default().to_string_lossy();
        snapshot.with_file_name(format!(".{name}.json"))
    }

    /// The snapshot that `path` would be the note for.
    pub(super) fn snapshot_of(path: &Path) -> Option<PathBuf> {
        let name = path.file_name()?.to_str()?.strip_prefix('.')?.strip_suffix(".json")?;
        Some(path.with_file_name(name))
    }

    pub(super) fn read(path: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&read_file(path)?)?)
    }

    /// Writes a new file.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        let mut file = File::open_with(path, WriteOptions { secret: true, ..WriteOptions::NEW })?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()
    }
}

/// Computes [`Note::hash`].
pub(super) fn hash(snapshot: &Path) -> io::Result<String> {
    let mut file = BufReader::new(File::open(snapshot)?);
    let mut hash = Sha256::new();
    loop {
        let part = file.fill_buf()?;
        if part.is_empty() {
            return Ok(STANDARD.encode(hash.finalize()));
        }
        hash.update(part);
        let length = part.len();
        file.consume(length);
    }
}
