//! What the data directory says about the adoption of this host.
//!
//! `adopt` and `join` leave a [`Request`] there before they change the settings. A running agent
//! restarts for it, and each start carries it out. Only a request gives a server its former trust,
//! so neither a log entry nor a lost data directory brings that back. The same holds for the
//! [`RekeyRequest`] of a host that is enrolled already.

use std::{io, path::Path};

use quorate_base::persist::{PersistError, read_file, replace_file};
use quorate_certificates::tls::ISSUED;
use quorate_host::fs;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use store::manage::ops::proof_of;

use super::founding::FIRST_CA;
pub use crate::acl::FormerTokens;
use crate::rpc::keys::FormerReach;

/// The file with the [`Request`].
pub const REQUEST: &str = "adoption-request";
/// The file with the [`RekeyRequest`].
pub const REKEY_REQUEST: &str = "rekeying-request";
/// The directory with `REACH`, `TOKENS` and the certificates that the former CA has issued.
pub const FORMER: &str = "former-trust";
/// The file that says who may connect with the former settings. Without it, nobody may.
const REACH: &str = "reach";
/// The file with the [`FormerTokens`] of a server in a rekeying.
const TOKENS: &str = "tokens";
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

/// What `rekey` and `join` want of the agent, once its settings have a new host token.
#[derive(Serialize, Deserialize)]
pub struct RekeyRequest {
    /// The [`proof_of`] that token.
    pub proof: String,
    /// The tokens that the host has had so far.
    pub former: FormerTokens,
    /// Whether the host is one of the servers with which the rekeying begins.
    pub is_first_server: bool,
}

store::shows!(RekeyRequest { is_first_server });

/// Whether the data directory `dir` has a request that the agent has not carried out.
pub fn has_request(dir: &Path) -> bool {
    [REQUEST, REKEY_REQUEST].iter().any(|name| fs::exists(dir.join(name)))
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
    let removed = [REACH, ISSUED, TOKENS].into_iter().try_for_each(remove);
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

fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, PersistError> {
    let damaged = |e| PersistError::Io { action: "read", path: path.into(), source: e };
    let Some(bytes) = read_file(path, MAX_CERTIFICATE_BYTES)? else { return Ok(None) };
    serde_json::from_slice(&bytes).map_err(|e| damaged(e.into()))
}

/// Like [`prepare`], for the [`RekeyRequest`] of an agent with this host token. Returns the former
/// tokens if it has carried one out, or if this server is still in a rekeying.
///
/// # Errors
/// Fails if a file cannot be read or changed.
pub fn prepare_rekeying(
    dir: &Path,
    host_token: &str,
) -> Result<Option<FormerTokens>, PersistError> {
    let path = dir.join(REKEY_REQUEST);
    let failed = |source| PersistError::Io { action: "carry out", path: path.clone(), source };
    let [issued, former] = [dir.join(ISSUED), dir.join(FORMER)];
    let mut tokens = None;
    if let Some(request) = read_json::<RekeyRequest>(&path)?
        && request.proof == proof_of(host_token)
    {
        if !request.is_first_server {
            save_reach(dir, FormerReach::Nobody)?;
            tokens = Some(request.former);
        } else if saved_reach(dir).map_err(failed)? != FormerReach::Servers {
            // Otherwise, the rekeying has begun anew, and the files are from before both attempts.
            fs::create_dir_all(&former).map_err(failed)?;
            unless_missing(fs::rename(&issued, former.join(ISSUED))).map_err(failed)?;
            let json = serde_json::json!(request.former).to_string();
            replace_file(&former, TOKENS, json.as_bytes(), true)?;
            save_reach(dir, FormerReach::Servers)?;
        }
        // After `init -restore`, the leader would make this CA the first one again.
        for leaked in [issued, dir.join(FIRST_CA)] {
            unless_missing(fs::remove_file(leaked)).map_err(failed)?;
        }
        sync(dir);
        fs::remove_file(&path).map_err(failed)?;
        sync(dir);
    }
    Ok(tokens.or(read_json(&former.join(TOKENS))?))
}
