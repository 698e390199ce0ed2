//! Opens snapshot files for all commands that read them, and decrypts them with `-identity`. The
//! decrypted snapshot is only ever in memory, a part at a time.

use std::{io::Read, path::Path};

use net_tokio::base::{
    encryption::{Identities, OpenError, Reader},
    input::read_limited,
};
use quorate_host::fs::File;

use super::{
    http::{Upload, reason},
    user_file,
};
use crate::{cli::parse::Parsed, text::printable};

/// Maximum size of the file in `-identity`.
const MAX_IDENTITY_BYTES: u64 = 1 << 20;

/// The private keys of a command. A command creates this once, because `-identity` may be a pipe.
pub(crate) struct SnapshotReader {
    identities: Identities,
    /// The value of `-identity`.
    path: Option<String>,
}

impl SnapshotReader {
    /// Reads the file in `-identity`, if the flag is given.
    pub(crate) fn from_flags(p: &Parsed) -> Result<Self, String> {
        let Some(path) = p.given("identity") else {
            return Ok(Self { identities: Identities::default(), path: None });
        };
        // The usual message would print the key.
        if path.contains("AGE-SECRET-KEY-") {
            return Err("-identity takes the name of a file, and not the key itself".into());
        }
        let unusable = |why: String| format!("-identity {}: {why}", printable(path, &[]));
        let file = user_file::open(path).and_then(|file| read_limited(file, MAX_IDENTITY_BYTES));
        let file = file.map_err(|e| unusable(reason(&e)))?;
        let identities = Identities::parse(&file).map_err(|e| unusable(e.to_string()))?;
        Ok(Self { identities, path: Some(path.to_owned()) })
    }

    /// Reads the snapshot in `file`, which may be encrypted or not.
    pub(crate) fn open<R: Read>(&self, file: R) -> Result<Reader<R>, OpenError> {
        self.identities.reader(file)
    }

    /// The snapshot in `file`, as the body of a restore.
    pub(crate) fn upload(&self, file: File) -> Result<Upload, OpenError> {
        let file_size = user_file::size(&file);
        let content = self.open(file)?;
        // The body is the decrypted snapshot, which is shorter than an encrypted file.
        let size = if content.is_encrypted() { None } else { file_size };
        Ok(Upload { size, content: Box::new(content) })
    }

    /// The command that restores `snapshot` with the same keys.
    pub(crate) fn restore_command(&self, snapshot: &Path) -> String {
        match &self.path {
            Some(path) => format!("quorate snapshot restore -identity={path:?} {snapshot:?}"),
            None => format!("quorate snapshot restore {snapshot:?}"),
        }
    }
}
