//! The data directory. It keeps the agent's node ID and its generation: a counter that rises at
//! every start, so that gossip can tell this run from earlier ones. A crash at any moment leaves
//! either the old state or the new one.
//!
//! Files: `node-id` (a UUID as text, as Consul keeps it), two slots `state.0` and `state.1`,
//! `serf/local.keyring` (the keys, if the agent is encrypted), `catalog` (a copy of all services
//! and checks, see `base/persist/catalog.rs`), `members` (a copy of a large member list),
//! `services.json` and `services.journal` (the services of this agent), and `lock`, held by the
//! running agent.
//!
//! A save writes the slot that does not hold the newest state: a temporary file, fsync, rename,
//! fsync of the directory. A load takes the valid slot with the highest sequence number. If the
//! disk is full, a save overwrites the slot in place, which needs no more space. A crash then
//! damages this slot only.
//!
//! Invariant: when a save returns, both slots hold the saved node ID, generation and bootstrap
//! state, because a change to any of these is written to both. A damaged slot can therefore lose
//! only a generation that was not yet acknowledged, which no other member has seen. As a
//! precaution, a load that finds a damaged slot still raises the generation by [`DAMAGE_STEP`], so
//! that no generation is ever reused. Other fields (peers, `left`) may then be one save old.
//!
//! The format version in the state files covers the whole directory. The other files have none:
//! Consul and people read and write `node-id` and the keyring as well, and `lock` is empty. Only
//! `catalog` has a version of its own, since nothing is lost if it cannot be read. To change the
//! format of any other file, raise `format::VERSION` and save the state before that file.

mod catalog;
pub mod checksum;
mod cluster;
mod format;
mod keyring;
mod members;
mod retry;
mod sealed;
mod writer;

use std::{
    io::{self, BufWriter, Read, Write},
    path::{Path, PathBuf},
};

use quorate_core::{Durable, Memory, NodeId, wire::Keyring};
use quorate_host::{
    fs::{self, File, WriteOptions},
    random,
    simulated::require_os,
};

pub use catalog::{CATALOG, load_catalog};
pub use format::SlotFault;
pub use keyring::{KEYRING, KeyringFault};
pub use members::load_member_list;
pub use retry::{on_thread, write_until_saved};
pub use sealed::{SealedError, read_sealed, write_sealed};
pub use writer::Writer;

/// How much is added to the saved generation (the agent's restart counter in gossip) if one of the
/// two state files is damaged. That file may have held a higher value, which must not be reused.
pub const DAMAGE_STEP: u64 = 2;

const SLOTS: [&str; 2] = ["state.0", "state.1"];
const NODE_ID: &str = "node-id";
const LOCK: &str = "lock";
/// The files whose read permission is checked at startup: the Raft data, and the files that an
/// agent would discard as damaged if it could not read them. They are listed by name, because other
/// programs may share the directory.
const AGENT_FILES: [&str; 22] = [
    "access.json",
    "acl-tokens.json",
    "allowed-services",
    CATALOG,
    "certificates.pem",
    "cluster",
    "datacenter",
    "deleted-tokens.json",
    "docker-services.json",
    "first-agent-ca.pem",
    "gossip-credential",
    "history",
    members::MEMBERS,
    "nomad-services.json",
    "removed",
    "server-addresses",
    "service-certificates",
    "services.alive",
    "services.copy",
    "services.journal",
    "services.json",
    "store.redb",
];

/// Why the data directory cannot be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum PersistError {
    /// A file could not be read or written.
    #[error(
        "data directory: cannot {action} {}: {source}; {}", path.display(), io_advice(source, path)
    )]
    Io {
        /// The operation that failed, such as `read` or `write`.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another agent holds the lock on the directory.
    #[error(
        "the data directory {} is in use by another agent (it holds {LOCK}); stop that one, or \
         choose another directory with -data-dir", path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// The file `node-id` is not a UUID.
    #[error(
        "{} holds no UUID; put the right one in, or give it with -node-id", path.display()
    )]
    NodeId {
        /// The file.
        path: PathBuf,
    },
    /// The file `node-id` and the state files hold different node IDs.
    #[error(
        "{} says {file}, but the state beside it belongs to {state}; if the state is right, give \
         -node-id={state}; if not, move {} and {} to another directory",
        path.display(), SLOTS[0], SLOTS[1]
    )]
    Mismatch {
        /// The file `node-id`.
        path: PathBuf,
        /// The node ID in the file `node-id`.
        file: NodeId,
        /// The node ID in the state files.
        state: NodeId,
    },
    /// State files exist, but all of them are damaged.
    #[error(
        "the state in {} is damaged ({}); put back a copy of state.0 or state.1, or move both \
         away to start over (the agent then learns its generation from the cluster it joins)",
        path.display(), faults.join(", ")
    )]
    Damaged {
        /// The directory.
        path: PathBuf,
        /// The name of each state file, and what is wrong with it.
        faults: Vec<String>,
    },
    /// A newer quorate wrote the directory.
    #[error(
        "{} was written by a newer quorate: it has format version {found}, this quorate reads \
         versions up to {}; start the newer quorate, or choose another directory with -data-dir",
        path.display(), format::VERSION
    )]
    Newer {
        /// The state file in the newer format.
        path: PathBuf,
        /// The format version of the file.
        found: u32,
    },
    /// The keyring file cannot be parsed.
    #[error(
        "{} is no keyring ({fault}); put back a copy of it, or move it away and give the key that \
         the cluster uses now with -encrypt", path.display()
    )]
    Keyring {
        /// The file.
        path: PathBuf,
        /// What is wrong with the file.
        fault: KeyringFault,
    },
    /// The encoded state exceeds the size limit of a state file.
    #[error("a state of {0} bytes does not fit a slot of {max}", max = format::MAX_PAYLOAD)]
    TooLarge(usize),
    /// The thread that writes the file panicked or was cancelled.
    #[error("the thread that saves the state ended: {0}")]
    Thread(String),
    /// The operating system provided no random bytes for a new node ID.
    #[error("the system gives no random bytes for a node id: {0}")]
    Random(random::Error),
}

fn is_disk_full(e: &io::Error) -> bool {
    matches!(e.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn io_advice(e: &io::Error, path: &Path) -> String {
    let advice = match e.kind() {
        _ if is_disk_full(e) => "free some space there",
        // On Unix, the advice names the user by number: the directory may be mounted into a
        // container, whose user names mean nothing outside.
        io::ErrorKind::PermissionDenied => {
            let user = quorate_host::user::own_label();
            let directory = path.ancestors().find(|path| fs::is_dir(path)).unwrap_or(path);
            if SYSTEM_DIRECTORIES.iter().any(|system| directory == Path::new(system)) {
                return format!("create it for the agent's user {user}, or set -data-dir");
            }
            let chown = quorate_host::user::chown_command(directory);
            return format!(
                "the agent runs as user {user}, so make that the owner: {chown} \
                 (if a host's directory is mounted there, run it on the host, for that \
                 directory)"
            );
        }
        io::ErrorKind::ReadOnlyFilesystem => {
            "make it writable, or choose another one with -data-dir"
        }
        io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => {
            "-data-dir must be a directory"
        }
        _ => "choose another one with -data-dir if it stays so",
    };
    advice.to_owned()
}

/// Directories for which an error must never suggest a `chown` to the agent's user.
const SYSTEM_DIRECTORIES: [&str; 10] =
    ["/", "/etc", "/home", "/opt", "/run", "/srv", "/usr", "/usr/local", "/var", "/var/lib"];

/// What one of the two state files (slots) holds. A save overwrites the file with the lower
/// `sequence`, and the other file too if its remaining fields differ from the new state.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SlotSummary {
    sequence: u64,
    id: NodeId,
    generation: u64,
    bootstrap: Memory,
}

impl SlotSummary {
    fn new(sequence: u64, state: &Durable) -> Self {
        let bootstrap = state.bootstrap.clone();
        Self { sequence, id: state.id, generation: state.generation, bootstrap }
    }
}

/// Reads the newest intact state without locking the data directory, so an agent may be running.
#[doc(hidden)]
pub fn peek_state(dir: &Path) -> Option<Durable> {
    let read = |name| {
        let file = fs::open_guarded(&dir.join(name)).ok()?;
        format::decode(&crate::input::read_limited(file, format::MAX_BYTES as u64).ok()?).ok()
    };
    SLOTS.into_iter().filter_map(read).max_by_key(|(sequence, _)| *sequence).map(|(_, state)| state)
}

/// Whether somebody has removed the data directory of a running agent, or its files.
#[doc(hidden)]
pub fn is_emptied(dir: &Path) -> bool {
    let is_gone =
        |name| fs::metadata(dir.join(name)).is_err_and(|e| e.kind() == io::ErrorKind::NotFound);
    is_gone(LOCK) && is_gone(NODE_ID)
}

/// An open, locked data directory.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    slots: [Option<SlotSummary>; 2],
    /// The keyring as it is on disk.
    keys: Option<Keyring>,
    /// Whether gossip keys are kept in memory only, and not saved to the keyring file.
    forgets_keys: bool,
    /// Whether the last save found the disk full, so that this error is logged only once.
    is_full: bool,
    /// Holds the directory's lock. The operating system also releases it if the process crashes.
    _lock: File,
}

impl DataDir {
    /// Creates the directory if necessary, locks it, and loads the state. `node_id` overrides the
    /// ID on disk, but the rest of the saved state is kept.
    ///
    /// # Errors
    /// Fails if the directory is inaccessible, locked, damaged, or written by a newer quorate.
    pub fn open(path: &Path, node_id: Option<NodeId>) -> Result<(Self, Durable), PersistError> {
        fs::create_dir_all(path).map_err(|e| io_error("create", path, e))?;
        // Check the version before locking, because locking can create a file in a directory that
        // must stay untouched. Check again afterwards: a newer quorate may have run in between.
        refuse_newer(path)?;
        let lock = lock(path)?;
        refuse_newer(path)?;
        refuse_forbidden(path)?;
        let mut dir = Self {
            path: path.to_owned(),
            slots: [None, None],
            keys: None,
            forgets_keys: false,
            is_full: false,
            _lock: lock,
        };
        dir.keys = dir.load_keys()?;
        let stored = dir.load_slots()?;
        let file_id = dir.read_node_id(node_id)?;
        let id = dir.settle_id(node_id, file_id, stored.as_ref())?;
        // A keyring without a state file was written by Consul or an operator, not by a first start
        // with a mistyped key. Set `keys_proven` in that case, so that the key in `-encrypt` does
        // not replace the keyring.
        let keys_proven = dir.keys.is_some();
        let mut durable = stored.unwrap_or_else(|| Durable { keys_proven, ..Durable::new(id) });
        durable.id = id;
        if file_id != Some(id) {
            // Write the new ID to the two state files before the file `node-id`. If the agent
            // crashes between the two state files, `settle_id` picks the new ID at the next start.
            if dir.slots.iter().any(Option::is_some) {
                dir.save(&durable)?;
            }
            replace_file(&dir.path, NODE_ID, format!("{id}\n").as_bytes(), false)?;
        }
        Ok((dir, durable))
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Puts `state` on stable storage.
    ///
    /// # Errors
    /// Fails if the state is too large or cannot be written. No acknowledged state is lost.
    pub fn save(&mut self, state: &Durable) -> Result<(), PersistError> {
        // Do not recreate the state files in a directory that somebody has emptied. They may say
        // that this server has bootstrapped the cluster, so it would restart as a voter although
        // its Raft data is gone.
        if is_emptied(&self.path) {
            let why = "the files of this agent were removed; see docs/recovery.md";
            return Err(io_error(
                "write",
                &self.path,
                io::Error::new(io::ErrorKind::NotFound, why),
            ));
        }
        let first = self.newest().map_or(0, |slot| 1 - slot);
        self.write_slot(first, state)?;
        let agrees = |held: &SlotSummary| {
            held.id == state.id
                && held.generation == state.generation
                && held.bootstrap == state.bootstrap
        };
        if !self.slots[1 - first].as_ref().is_some_and(agrees) {
            self.write_slot(1 - first, state)?;
        }
        debug_assert!(self.slots.iter().all(|slot| slot.as_ref().is_some_and(agrees)));
        Ok(())
    }

    fn newest(&self) -> Option<usize> {
        (0..2)
            .filter(|&i| self.slots[i].is_some())
            .max_by_key(|&i| self.slots[i].as_ref().map(|h| h.sequence))
    }

    fn write_slot(&mut self, slot: usize, state: &Durable) -> Result<(), PersistError> {
        let last = self.slots.iter().flatten().map(|h| h.sequence).max().unwrap_or(0);
        let sequence = last.saturating_add(1);
        let path = self.path.join(SLOTS[slot]);
        let bytes = format::encode(sequence, state)?;
        match replace_file(&self.path, SLOTS[slot], &bytes, false) {
            Err(ref e @ PersistError::Io { ref source, .. })
                if is_disk_full(source) && has_space(&path, bytes.len()) =>
            {
                if !self.is_full {
                    tracing::error!(error = %e, "{e}");
                }
                self.is_full = true;
                self.slots[slot] = None;
                overwrite(&path, &bytes)?;
            }
            written => {
                written?;
                self.is_full = false;
            }
        }
        self.slots[slot] = Some(SlotSummary::new(sequence, state));
        Ok(())
    }

    /// Reads both state files and returns the newest intact state. If one file is damaged, raises
    /// the state's restart counter (`generation`), because that file may have held a higher one.
    fn load_slots(&mut self) -> Result<Option<Durable>, PersistError> {
        let mut best: Option<(u64, Durable)> = None;
        let mut faults = Vec::new();
        for (i, name) in SLOTS.iter().enumerate() {
            let path = self.path.join(name);
            let Some(bytes) = read_file(&path, format::MAX_BYTES)? else { continue };
            match format::decode(&bytes) {
                Ok((sequence, state)) => {
                    self.slots[i] = Some(SlotSummary::new(sequence, &state));
                    if best.as_ref().is_none_or(|(s, _)| sequence > *s) {
                        best = Some((sequence, state));
                    }
                }
                Err(fault) => {
                    tracing::warn!(
                        path = %path.display(), error = %fault,
                        "{} is damaged: {fault}",
                        path.display()
                    );
                    faults.push(format!("{name}: {fault}"));
                }
            }
        }
        let state = best.map(|(_, state)| state);
        if faults.is_empty() {
            return Ok(state);
        }
        let mut state =
            state.ok_or_else(|| PersistError::Damaged { path: self.path.clone(), faults })?;
        state.generation = state.generation.saturating_add(DAMAGE_STEP);
        tracing::warn!(
            path = %self.path.display(),
            "{}: using the other copy; the generation goes up by {DAMAGE_STEP} to be above any \
             that was used",
            self.path.display()
        );
        Ok(Some(state))
    }

    /// Reads the file `node-id`. An invalid UUID is an error, unless a `given` ID overrides it.
    fn read_node_id(&self, given: Option<NodeId>) -> Result<Option<NodeId>, PersistError> {
        let path = self.path.join(NODE_ID);
        let Some(bytes) = read_file(&path, 256)? else { return Ok(None) };
        let text = String::from_utf8_lossy(&bytes);
        match text.trim().parse() {
            Ok(id) => Ok(Some(id)),
            Err(_) if given.is_some() => Ok(None),
            Err(_) => Err(PersistError::NodeId { path }),
        }
    }

    /// Decides this agent's node ID: the configured one, else the one on disk, else a new one.
    fn settle_id(
        &self,
        given: Option<NodeId>,
        file: Option<NodeId>,
        stored: Option<&Durable>,
    ) -> Result<NodeId, PersistError> {
        if let Some(id) = given {
            return Ok(id);
        }
        match (file, stored.map(|s| s.id)) {
            (Some(file), Some(state)) if file != state => {
                // A change of the node ID writes the state files before the file `node-id`. If
                // `node-id` matches the older state file, a crash interrupted such a change, so use
                // the newer ID.
                if self.slots.iter().flatten().any(|h| h.id == file) {
                    return Ok(state);
                }
                Err(PersistError::Mismatch { path: self.path.join(NODE_ID), file, state })
            }
            (Some(id), _) | (None, Some(id)) => Ok(id),
            (None, None) => random_id(),
        }
    }
}

/// Replaces a file atomically and syncs it to disk. With `secret`, only its owner can read it.
pub fn replace_file(
    dir: &Path,
    name: &str,
    bytes: &[u8],
    secret: bool,
) -> Result<(), PersistError> {
    replace_file_with(dir, name, secret, |file| file.write_all(bytes))
}

/// Like [`replace_file`], but `write` streams the content into the file.
pub fn replace_file_with(
    dir: &Path,
    name: &str,
    secret: bool,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<(), PersistError> {
    let path = dir.join(name);
    let tmp = dir.join(format!("{name}.tmp"));
    // A temporary file left by a crash may be readable by others, so do not reuse it for a secret.
    if secret
        && let Err(e) = fs::remove_file(&tmp)
        && e.kind() != io::ErrorKind::NotFound
    {
        return Err(io_error("remove", &tmp, e));
    }
    let f = File::open_with(&tmp, WriteOptions { secret, ..WriteOptions::NEW });
    let f = f.map_err(|e| io_error("create", &tmp, e))?;
    let mut out = BufWriter::new(&f);
    let written = write(&mut out).and_then(|()| out.flush());
    // Take the writer apart, because dropping it would repeat a failed write.
    drop(out.into_parts());
    let written = written.map_err(|e| io_error("write", &tmp, e));
    let written = written.and_then(|()| f.sync_all().map_err(|e| io_error("sync", &tmp, e)));
    drop(f);
    let replace = || fs::rename(&tmp, &path).map_err(|e| io_error("replace", &path, e));
    if let Err(e) = written.and_then(|()| replace()) {
        // Remove the partial file, because the disk may be full and other files need the space.
        let _ = fs::remove_file(&tmp);
        return Err(e);
    }
    sync_dir(dir)
}

fn sync_dir(dir: &Path) -> Result<(), PersistError> {
    File::open(dir).and_then(|d| d.sync_all()).map_err(|e| io_error("sync", dir, e))
}

/// Renames an unreadable file, so that the next save does not overwrite it. Returns a phrase for
/// the log, with the new name or the reason why renaming failed.
pub fn set_aside(path: &Path) -> String {
    let name = |number: u32| {
        let mut name = path.as_os_str().to_owned();
        name.push(if number == 0 { ".unreadable".into() } else { format!(".unreadable-{number}") });
        PathBuf::from(name)
    };
    let free = (0..).map(name).find(|name| !fs::exists(name)).unwrap_or_else(|| name(0));
    match fs::rename(path, &free) {
        Ok(()) => format!("it is now {}", free.display()),
        Err(e) => format!("it cannot be renamed: {e}"),
    }
}

/// Whether `bytes` fit in the space that a file already occupies, so that it can be overwritten on
/// a full disk.
fn has_space(path: &Path, bytes: usize) -> bool {
    let allocated = fs::metadata(path).map_or(0, |m| m.len.max(m.allocated));
    bytes as u64 <= allocated
}

/// Overwrites a file in place and syncs it to disk. A crash during the write damages the file.
fn overwrite(path: &Path, bytes: &[u8]) -> Result<(), PersistError> {
    let file = File::open_with(path, WriteOptions::IN_PLACE);
    let written = file.and_then(|mut file| {
        file.write_all(bytes)?;
        file.set_len(bytes.len() as u64)?;
        file.sync_all()
    });
    written.map_err(|e| io_error("write", path, e))
}

/// Generates a random node ID.
///
/// # Errors
/// Fails if the operating system provides no random bytes.
pub fn random_id() -> Result<NodeId, PersistError> {
    let mut bytes = [0; 16];
    random::fill(&mut bytes).map_err(PersistError::Random)?;
    Ok(NodeId::from_random(bytes))
}

/// Fails if a newer quorate wrote a state file, whatever else is in the directory.
fn refuse_newer(dir: &Path) -> Result<(), PersistError> {
    for name in SLOTS {
        let path = dir.join(name);
        let start = read_file(&path, format::START)?.unwrap_or_default();
        if let Some(found) = format::newer_version(&start) {
            return Err(PersistError::Newer { path, found });
        }
    }
    Ok(())
}

/// Fails if this user may not read a file of the agent, as after a run as root. That file is
/// intact, so the agent must not take it for damaged.
fn refuse_forbidden(dir: &Path) -> Result<(), PersistError> {
    // The simulator's disk has no permissions to check.
    if require_os().is_err() {
        return Ok(());
    }
    for path in AGENT_FILES.map(|name| dir.join(name)) {
        if let Err(e) = File::open(&path)
            && e.kind() == io::ErrorKind::PermissionDenied
        {
            return Err(io_error("read", &path, e));
        }
    }
    Ok(())
}

fn lock(dir: &Path) -> Result<File, PersistError> {
    let path = dir.join(LOCK);
    // The lock file is private, because any user who can read it could lock out the agent.
    let options = WriteOptions { create: true, secret: true, ..WriteOptions::IN_PLACE };
    let file = File::open_with(&path, options).map_err(|e| io_error("create", &path, e))?;
    match file.try_lock().map_err(|e| io_error("lock", &path, e))? {
        true => Ok(file),
        false => Err(PersistError::InUse { path: dir.to_owned() }),
    }
}

/// Reads up to `max + 1` bytes, so that the caller can detect an oversized file. Returns `None` if
/// the file does not exist.
pub fn read_file(path: &Path, max: usize) -> Result<Option<Vec<u8>>, PersistError> {
    let file = match File::open(path) {
        Ok(f) => f,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(io_error("read", path, e)),
    };
    let mut out = Vec::new();
    let max = u64::try_from(max).unwrap_or(u64::MAX).saturating_add(1);
    file.take(max).read_to_end(&mut out).map_err(|e| io_error("read", path, e))?;
    Ok(Some(out))
}

fn io_error(action: &'static str, path: &Path, source: io::Error) -> PersistError {
    PersistError::Io { action, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests;
