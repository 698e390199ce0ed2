//! `certificate`: keeps the certificate of a service in files, for programs that know nothing of
//! quorate.
//!
//! All files of a service are in a hidden directory, to which a link points. So a new certificate
//! and its key take the place of the old ones at the same moment.

use std::{
    fmt,
    fs::{self, OpenOptions, Permissions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown, symlink},
    path::{Path, PathBuf},
    process::{ExitCode, Stdio},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use hyper::Method;
use nix::unistd::{Group, User};
use p12_keystore::{Certificate, KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use serde::Deserialize;
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    http::{Client, HttpError},
    request::READ_TIMEOUT,
    watch::{States, WAIT},
};
use crate::{cli::parse::Parsed, config::settings::CertificateFiles, output, program};

/// The answer of the agent, as far as it is needed.
#[derive(Debug, Deserialize)]
struct Leaf {
    #[serde(rename = "CertPEM")]
    certificate: String,
    #[serde(rename = "PrivateKeyPEM")]
    key: String,
}

/// What is in a text with certificates or keys.
fn ders(text: &str) -> Vec<Vec<u8>> {
    pem::parse_many(text).unwrap_or_default().into_iter().map(pem::Pem::into_contents).collect()
}

/// Who owns the files: the numbers of a user and a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Owner {
    user: Option<u32>,
    group: Option<u32>,
}

impl Owner {
    /// Reads `USER`, `USER:GROUP` or `:GROUP`, each a name or a number.
    fn parse(text: &str) -> Result<Self, String> {
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let number = |what, name: &str, found: nix::Result<Option<u32>>| match (name, found) {
            ("", _) => Ok(None),
            (_, Ok(Some(id))) => Ok(Some(id)),
            _ => name.parse().map(Some).map_err(|_| format!("owner: there is no {what} {name:?}")),
        };
        let (user_id, group_id) = (User::from_name(user), Group::from_name(group));
        Ok(Self {
            user: number("user", user, user_id.map(|u| u.map(|u| u.uid.as_raw())))?,
            group: number("group", group, group_id.map(|g| g.map(|g| g.gid.as_raw())))?,
        })
    }

    /// The mode of files with a key. A group that was named may read them.
    const fn mode(self) -> u32 {
        if self.group.is_some() { 0o640 } else { 0o600 }
    }
}

impl CertificateFiles {
    /// The names of the files, what is in them, and whether that contains the key.
    fn contents(&self, leaf: &Leaf, roots: &str) -> Result<Vec<(String, Vec<u8>, bool)>, String> {
        let name = |end: &str| format!("{}.{end}", self.service);
        let both = format!("{}{}", leaf.key, leaf.certificate);
        Ok(vec![
            (name("crt"), leaf.certificate.clone().into_bytes(), false),
            (name("key"), leaf.key.clone().into_bytes(), true),
            (name("pem"), both.into_bytes(), true),
            (name("p12"), self.keystore(leaf, roots)?, true),
            ("ca.crt".to_owned(), roots.as_bytes().to_vec(), false),
        ])
    }

    /// For Java: the key with its certificates, and the authorities.
    fn keystore(&self, leaf: &Leaf, roots: &str) -> Result<Vec<u8>, String> {
        let wrong = |e: p12_keystore::error::Error| format!("cannot make a file for Java: {e}");
        let certificates = |pem: &str| -> Result<Vec<Certificate>, String> {
            ders(pem).iter().map(|der| Certificate::from_der(der).map_err(wrong)).collect()
        };
        let roots = certificates(roots)?;
        let mut chain = certificates(&leaf.certificate)?;
        chain.extend(roots.last().cloned());
        let key = ders(&leaf.key).pop().ok_or("the agent has sent no key")?;
        let key = PrivateKey::from_der(&key).map_err(wrong)?;
        let mut store = KeyStore::new();
        let chain = PrivateKeyChain::new(self.service.as_bytes(), key, chain);
        store.add_entry(&self.service, KeyStoreEntry::PrivateKeyChain(chain));
        for (place, root) in roots.into_iter().enumerate() {
            store.add_entry(&format!("ca-{place}"), KeyStoreEntry::Certificate(root));
        }
        store.writer(&self.password.0).write().map_err(wrong)
    }

    /// Replaces all files at once. It waits for the disk.
    fn write(&self, leaf: &Leaf, roots: &str) -> Result<(), String> {
        let owner = Owner::parse(&self.owner)?;
        let contents = self.contents(leaf, roots)?;
        let stamp = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let fresh = format!(".{}-{stamp}", self.service);
        self.replace(&fresh, owner, &contents).inspect_err(|_| {
            // Nothing points to what is there, unless the last step has failed.
            if fs::read_link(self.link()).ok().as_deref() != Some(Path::new(&fresh)) {
                let _ = fs::remove_dir_all(self.dir.join(&fresh));
            }
        })
    }

    /// What points to the directory with the latest files.
    fn link(&self) -> PathBuf {
        self.dir.join(format!(".{}", self.service))
    }

    fn replace(
        &self,
        fresh_name: &str,
        owner: Owner,
        contents: &[(String, Vec<u8>, bool)],
    ) -> Result<(), String> {
        // The names of new files change each time.
        let here = |e: io::Error| format!("cannot write to {}: {e}", self.dir.display());
        let (link, fresh) = (self.link(), self.dir.join(fresh_name));
        fs::create_dir_all(&fresh).map_err(here)?;
        fs::set_permissions(&fresh, Permissions::from_mode(0o755)).map_err(here)?;
        for (name, bytes, is_secret) in contents {
            let (path, mode) = (fresh.join(name), if *is_secret { owner.mode() } else { 0o644 });
            // Nobody else may read the key, not even for a moment.
            let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
            let mut file = file.map_err(here)?;
            file.write_all(bytes).and_then(|()| file.sync_all()).map_err(here)?;
            chown(&path, owner.user, owner.group).map_err(|e| {
                let (owner, what) = (&self.owner, "usually, only root can do that");
                format!("cannot give the files to {owner}: {e}; {what}")
            })?;
            fs::set_permissions(&path, Permissions::from_mode(mode)).map_err(here)?;
        }
        let old = fs::read_link(&link).ok();
        let new_link = self.dir.join(format!("{fresh_name}.link"));
        symlink(fresh_name, &new_link).map_err(here)?;
        fs::rename(&new_link, &link).map_err(here)?;
        for (name, ..) in contents {
            let (path, target) = (self.dir.join(name), format!(".{}/{name}", self.service));
            if fs::read_link(&path).is_ok_and(|found| found == Path::new(&target)) {
                continue;
            }
            symlink(&target, &new_link).map_err(here)?;
            fs::rename(&new_link, &path).map_err(|e| {
                let _ = fs::remove_file(&new_link);
                format!("cannot replace {}: {e}", path.display())
            })?;
        }
        if let Some(old) = old {
            // The files in it are replaced, so what is left of it does no harm.
            let _ = fs::remove_dir_all(self.dir.join(old));
        }
        Ok(())
    }
}

/// Where the files are, for messages.
impl fmt::Display for CertificateFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.service, self.dir.display())
    }
}

/// Writes the certificate of a service, and each new one, until the command is ended.
pub(super) async fn command(p: &Parsed, client: &Client) -> ExitCode {
    let files = match wanted(p) {
        Ok(files) => Arc::new(files),
        Err(e) => return output::fail(&e),
    };
    let path = files.path();
    let mut states = States::new(client, &path, WAIT);
    let mut is_first = true;
    loop {
        let failed = |e: &HttpError| {
            output::fail(&format!("Error: no certificate for {}: {e}", files.service));
            // A service that waits for its certificate at the start must learn that there is none.
            !is_first
        };
        let Some((_, state)) = states.changed(failed).await else { return ExitCode::FAILURE };
        let mut last = String::new();
        while let Err(e) = renew(&files, client, &state).await {
            if e != last {
                output::fail(&format!("Error: {e}"));
            }
            if is_first {
                return ExitCode::FAILURE;
            }
            last = e;
            sleep(AGAIN).await;
        }
        output::print(&format!("new certificate for {files}\n"));
        if !files.reload.is_empty() {
            run(&files.reload).await;
        }
        if p.switch("once") == Some(true) {
            return ExitCode::SUCCESS;
        }
        is_first = false;
    }
}

/// What the flags say.
fn wanted(p: &Parsed) -> Result<CertificateFiles, String> {
    let operands = p.operands();
    let (&[service], Some(dir)) = (&operands[..], p.one("out").filter(|dir| !dir.is_empty()))
    else {
        let what = "Name one service, and the directory for its files with -out.";
        return Err(p.spec.wrong_usage(what));
    };
    let files = CertificateFiles::new(service, dir.into()).map_err(|e| format!("Error: {e}"))?;
    let owner = p.one("owner").unwrap_or_default().to_owned();
    Owner::parse(&owner).map_err(|e| format!("Error: -{e}"))?;
    let password = p.one("password").map_or(files.password, Into::into);
    let reload = p.one("reload").unwrap_or_default().to_owned();
    Ok(CertificateFiles { owner, password, reload, ..files })
}

/// Time until files are written again, if that has failed.
pub(crate) const AGAIN: Duration = Duration::from_secs(10);

/// Writes a certificate, as the agent has sent it, into its files.
///
/// # Errors
/// What does not work. The old files are still there.
pub(crate) async fn renew(
    files: &Arc<CertificateFiles>,
    client: &Client,
    state: &[u8],
) -> Result<(), String> {
    let leaf: Leaf = serde_json::from_slice(state).map_err(|e| e.to_string())?;
    let roots = client.send(Method::GET, "/v1/connect/ca/roots?pem=true", READ_TIMEOUT).await;
    let roots = roots.map_err(|e| format!("no authorities: {e}"))?;
    let files = Arc::clone(files);
    let write = move || files.write(&leaf, &String::from_utf8_lossy(&roots));
    // An agent has other things to do in the meantime.
    spawn_blocking(write).await.unwrap_or_else(|e| Err(e.to_string()))
}

/// Time after which a program that is still running does not hold up the next certificate.
const SLOW: Duration = Duration::from_secs(300);

async fn run(command: &str) {
    let mut started = program::command(&[command], true);
    let ended = match started.stdin(Stdio::null()).spawn() {
        Ok(mut child) => match tokio::time::timeout(SLOW, child.wait()).await {
            Ok(status) => status.map_err(|e| e.to_string()).and_then(program::success),
            Err(_) => Err(format!("it still runs after {} s", SLOW.as_secs())),
        },
        Err(e) => Err(e.to_string()),
    };
    if let Err(e) = ended {
        output::fail(&format!("Error: '{command}' has failed: {e}"));
    }
}
