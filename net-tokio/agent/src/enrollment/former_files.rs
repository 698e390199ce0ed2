//! What the data directory says about the adoption of this host.
//!
//! `adopt` and `join` leave a [`Request`] there before they change the settings. A running agent
//! restarts for it, and each start carries it out. Only a request gives a server its former trust,
//! so neither a log entry nor a lost data directory brings that back.

use std::{io, path::Path};

use quorate_base::persist::{PersistError, read_file, replace_file};
use quorate_certificates::tls::ISSUED;
use quorate_host::fs;

use crate::rpc::keys::FormerReach;

/// The file with the [`Request`].
pub const REQUEST: &str = "adoption-request";
/// The directory with [`REACH`], and with the certificates that the former CA has issued.
pub const FORMER: &str = "former-trust";
/// The file that says who may connect with the former settings. Without it, nobody may.
const REACH: &str = "reach";
/// Maximum size of the file with the issued certificates.
const MAX_CERTIFICATE_BYTES: usize = 4 << 20;

/// What a command wants of the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Start with the new settings, and keep the former ones for the hosts that have not joined.
    KeepFormer,
    /// Start with the new settings alone.
    DropFormer,
    /// Go back to the former settings.
    Abort,
}

impl Request {
    /// The content of [`REQUEST`].
    pub const fn text(self) -> &'static str {
        match self {
            Self::KeepFormer => "keep-former\n",
            Self::DropFormer => "drop-former\n",
            Self::Abort => "abort\n",
        }
    }
}

fn has(path: &Path, text: &str) -> io::Result<bool> {
    Ok(read_file(path, 64).map_err(io::Error::other)?.is_some_and(|found| found == text.as_bytes()))
}

const fn text_of(reach: FormerReach) -> &'static str {
    match reach {
        FormerReach::Servers => "servers\n",
        FormerReach::Clients => "clients\n",
        FormerReach::Nobody => "",
    }
}

fn unless_missing(done: io::Result<()>) -> io::Result<()> {
    done.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

/// Makes the names in a directory durable, where the operating system can.
fn sync(dir: &Path) {
    let _ = fs::File::open(dir).and_then(|dir| dir.sync_all());
}

/// Who may connect with the former settings, according to the data directory `dir`.
///
/// # Errors
/// Fails if the file exists, and cannot be read.
pub fn saved_reach(dir: &Path) -> io::Result<FormerReach> {
    for reach in [FormerReach::Servers, FormerReach::Clients] {
        if has(&dir.join(FORMER).join(REACH), text_of(reach))? {
            return Ok(reach);
        }
    }
    Ok(FormerReach::Nobody)
}

pub(super) fn save_reach(dir: &Path, reach: FormerReach) -> Result<(), PersistError> {
    let former = dir.join(FORMER);
    if reach != FormerReach::Nobody {
        return replace_file(&former, REACH, text_of(reach).as_bytes(), false);
    }
    let remove = |name| unless_missing(fs::remove_file(former.join(name)));
    let removed = remove(REACH).and_then(|()| remove(ISSUED));
    sync(&former);
    let _ = fs::remove_dir(&former);
    removed.map_err(|source| PersistError::Io { action: "remove", path: former, source })
}

/// Carries out the request in the data directory `dir`, if the settings have followed it. Each step
/// can be repeated, because the request goes last. Returns who may use the former settings.
///
/// # Errors
/// Fails if a file cannot be read or changed.
pub fn prepare(dir: &Path, is_adopted: bool) -> Result<FormerReach, PersistError> {
    let path = dir.join(REQUEST);
    let failed = |source| PersistError::Io { action: "carry out", path: path.clone(), source };
    let wants = |request: Request| has(&path, request.text()).map_err(failed);
    let [issued, former] = [dir.join(ISSUED), dir.join(FORMER)];
    if is_adopted && wants(Request::KeepFormer)? {
        fs::create_dir_all(&former).map_err(failed)?;
        unless_missing(fs::rename(&issued, former.join(ISSUED))).map_err(failed)?;
        save_reach(dir, FormerReach::Servers)?;
    } else if is_adopted && wants(Request::DropFormer)? {
        unless_missing(fs::remove_file(&issued)).map_err(failed)?;
        save_reach(dir, FormerReach::Nobody)?;
    } else if !is_adopted && wants(Request::Abort)? {
        if saved_reach(dir).map_err(failed)? == FormerReach::Servers {
            // Without a former certificate, this removes that of the new CA.
            match read_file(&former.join(ISSUED), MAX_CERTIFICATE_BYTES)? {
                Some(text) => replace_file(dir, ISSUED, &text, true)?,
                None => unless_missing(fs::remove_file(&issued)).map_err(failed)?,
            }
            sync(dir);
        }
        save_reach(dir, FormerReach::Nobody)?;
    } else if is_adopted {
        return saved_reach(dir).map_err(failed);
    } else {
        return Ok(FormerReach::Nobody);
    }
    sync(dir);
    fs::remove_file(&path).map_err(failed)?;
    sync(dir);
    saved_reach(dir).map_err(failed)
}
