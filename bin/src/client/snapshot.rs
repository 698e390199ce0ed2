//! `snapshot inspect`, `snapshot restore` and `snapshot save`: backups of the servers' state.

mod usage;

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::mpsc::{Iter, sync_channel},
    thread,
    time::Duration,
};

use hyper::{HeaderMap, Method, body::Bytes};
use net_tokio::{
    base::{
        encryption::{RECIPIENTS_HEADER, Recipients, Writer},
        persist::random_id,
    },
    certificates::tls::Authority,
};
use quorate_core::catalog::RecordKind;
use quorate_host::fs::{self, File};
use serde_json::{Value, json};
use store::{
    access::NOBODY,
    archive::{self, Extras, FIRST_META_BYTES, Joined},
    consul::{self, Origin},
    state::{Contents, State, migration::parse_losses},
};

use super::{
    error::{CommandResult, Context as _, refuse},
    http::{Client, HttpError, Upload},
    impact,
    keys::cannot_open,
    request::READ_TIMEOUT,
    snapshot_reader::SnapshotReader,
    user_file,
};
use crate::{cli::parse::Parsed, config::layout, output, text};
use usage::KeyUsage;

const PATH: &str = "/v1/snapshot";
const CANNOT_OPEN: &str = "Error opening snapshot file";
const CORRUPT: &str = "Error verifying snapshot";
/// The longest time without progress while a snapshot is sent or received.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Number of chunks that can be queued for the thread that verifies a snapshot.
const MAX_QUEUED_CHUNKS: usize = 4;
/// The kinds of records that `inspect` counts: the internal name, the label in text output, and the
/// name in JSON output, which is Consul's if Consul has such records.
const KINDS: [(&str, &str, &str); 11] = [
    ("token", "ACL tokens", "ACLToken"),
    ("policy", "ACL policies", "ACLPolicy"),
    ("role", "ACL roles", "ACLRole"),
    ("method", "Auth methods", "ACLAuthMethod"),
    ("binding", "Binding rules", "ACLBindingRule"),
    ("query", "Prepared queries", "PreparedQuery"),
    ("intention", "Intentions", "Intention"),
    ("config", "Config entries", "ConfigEntry"),
    ("address", "Virtual addresses", "ServiceVirtualIP"),
    ("acme", "ACME accounts", "ACMEAccount"),
    ("authority", "Service CAs", "ConnectCA"),
];

/// What a snapshot contains.
#[derive(Debug)]
struct Inventory {
    index: u64,
    contents: Contents,
    /// The number of records other than KV keys and sessions, such as ACL tokens, by kind.
    kinds: BTreeMap<String, usize>,
    extras: Option<Extras>,
    /// For a snapshot of Consul: what a restore leaves out or changes.
    notes: Vec<String>,
    /// The names that the operator passes to `-accept`, to agree to the losses in `notes`.
    losses: Vec<&'static str>,
}

impl Inventory {
    fn count(&self, kind: &str) -> usize {
        self.kinds.get(kind).copied().unwrap_or(0)
    }

    /// The document of Consul's `-format=json`. `meta` is the archive's `meta.json`.
    fn json(&self, meta: &Value, usage: Option<&KeyUsage<'_>>) -> Value {
        let mut counts = vec![("KVS", self.contents.keys), ("Session", self.contents.sessions)];
        counts.push(("Register", self.extras.as_ref().map_or(0, |extras| extras.external.len())));
        counts.extend(KINDS.map(|(kind, _, name)| (name, self.count(kind))));
        counts.retain(|(_, count)| *count > 0);
        let stats = counts.iter().map(|(name, count)| json!({ "Name": name, "Count": count }));
        let shown =
            ["ID", "Size", "Index", "Term", "Version"].map(|name| (name, meta[name].clone()));
        json!({
            "Meta": Value::from_iter(shown),
            "Stats": Value::from_iter(stats),
            "StatsKV": usage.map(KeyUsage::groups),
            "TotalSize": meta["Size"],
            "TotalSizeKV": usage.map_or(0, KeyUsage::total),
            "Notes": self.notes,
            "Losses": self.losses,
        })
    }

    /// A line for each kind of record other than KV keys and sessions.
    fn details(&self) -> String {
        let own = KINDS.map(|(kind, name, _)| (name, Some(self.count(kind))));
        let extras = self.extras.as_ref();
        let external = |kind: RecordKind| {
            extras.map(|e| e.external.iter().filter(|record| record.0 == kind.0).count())
        };
        let others = [
            ("Agent CAs", extras.map(|e| e.agent_cas.len())),
            ("External nodes", external(RecordKind::NODE)),
            ("External services", external(RecordKind::SERVICE)),
            ("External checks", external(RecordKind::CHECK)),
        ];
        let line = |(name, count): (&str, Option<usize>)| match count {
            Some(count) => format!("{name:<19}{count}\n"),
            None => format!("{name:<19}not saved by version 0.4.0 and earlier\n"),
        };
        own.into_iter().chain(others).map(line).chain([differences(&self.notes)]).collect()
    }
}

/// Formats the notes on what a restore of Consul's snapshot leaves out or changes. Returns an empty
/// string if there are no notes.
fn differences(notes: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    match text::lines(notes.into_iter().map(|note| format!("  {note}"))) {
        lines if lines.is_empty() => lines,
        lines => format!("\nThis snapshot is from Consul. Left out or changed:\n{lines}"),
    }
}

/// The path of the snapshot file, which is the command's only argument.
fn file(p: &Parsed) -> CommandResult<&str> {
    Ok(p.operand()?.ok_or("Missing FILE argument")?)
}

/// Opens the file in the only argument.
fn open(p: &Parsed) -> CommandResult<File> {
    let path = file(p)?;
    user_file::open(path).map_err(|e| cannot_open(path, &e)).context(CANNOT_OPEN)
}

/// Reads and verifies a whole snapshot, and passes its unpacked chunks to `look`. Returns its Raft
/// index, whether it is from Consul or quorate, and the result of `look`.
pub(super) fn scan<T>(
    input: impl Read + Send,
    look: impl FnOnce(Iter<'_, Bytes>) -> T,
) -> CommandResult<(u64, Option<Origin>, T)> {
    let mut origin = None;
    let keep = |found| origin = Some(found);
    let (parts, unpacked) = sync_channel(MAX_QUEUED_CHUNKS);
    let (read, found) = thread::scope(|scope| {
        let reading =
            scope.spawn(move || consul::unpack(input, |part, _| parts.send(part).is_ok(), keep));
        let found = look(unpacked.iter());
        // Drain what `look` has not read, or the reading thread would block on the full channel.
        unpacked.iter().for_each(drop);
        (reading.join(), found)
    });
    let index = read.map_err(|_| "reading it has failed").context(CORRUPT)?.context(CORRUPT)?;
    Ok((index, origin, found))
}

/// Counts a snapshot's records with [`State::inventory`], and adds the size of each KV key to
/// `usage`. The input may be a pipe, which cannot be read twice, so a second thread does the
/// counting on copies of the chunks.
fn measure(
    parts: Iter<'_, Bytes>,
    usage: &mut KeyUsage<'_>,
) -> Option<(Contents, BTreeMap<String, usize>)> {
    let (copies, copied) = sync_channel(MAX_QUEUED_CHUNKS);
    thread::scope(|scope| {
        let counting = scope.spawn(move || State::inventory(copied.into_iter()));
        // A failed send is fine: for a snapshot of Consul, the counting thread ends early, and the
        // numbers come from the conversion's report.
        let parts = parts.inspect(move |part| drop(copies.send(part.clone())));
        State::scan_keys(parts, |key, entry| usage.add(&key, entry.value.len()))?;
        counting.join().ok()?
    })
}

/// Verifies a snapshot, and counts its contents.
fn verified(input: impl Read + Send) -> CommandResult<Inventory> {
    verified_with(input, None)
}

fn verified_with(
    input: impl Read + Send,
    usage: Option<&mut KeyUsage<'_>>,
) -> CommandResult<Inventory> {
    let (index, origin, found) = scan(input, |parts| match usage {
        Some(usage) => measure(parts, usage),
        None => State::inventory(parts),
    })?;
    let mut losses = Vec::new();
    let (found, extras, notes) = match origin {
        Some(Origin::Consul(mut report)) => {
            let extras = net_tokio::http::consul_extras(&mut report);
            losses.extend(report.losses());
            let contents = Contents { keys: report.keys, sessions: report.sessions };
            (Some((contents, report.kinds.clone())), Some(extras), report.lines().collect())
        }
        Some(Origin::Quorate(extras)) => (found, Some(extras), Vec::new()),
        None => (found, None, Vec::new()),
    };
    let (contents, kinds) = found.ok_or("its content cannot be read").context(CORRUPT)?;
    Ok(Inventory { index, contents, kinds, extras, notes, losses })
}

/// Shows what a file contains. No agent is needed.
pub(crate) fn inspect(p: &Parsed) -> CommandResult {
    let is_json = p.wants_json()?;
    let mut usage = KeyUsage::from_flags(p)?;
    let reader = SnapshotReader::from_flags(p).context("Error")?;
    // `take` only counts the bytes that are read, which gives the size even of a pipe.
    let mut file = open(p)?.take(u64::MAX);
    let mut input = reader.open(&mut file).context(CANNOT_OPEN)?;
    let mut start = Vec::new();
    input.by_ref().take(FIRST_META_BYTES).read_to_end(&mut start).context(CORRUPT)?;
    let found = verified_with(start.as_slice().chain(input), usage.as_mut())?;
    if is_json {
        let meta = archive::read_meta(&start).ok_or("it does not begin with meta.json");
        let shown = found.json(&meta.context(CORRUPT)?, usage.as_ref());
        return Ok(output::print(&text::pretty_json(&shown)));
    }
    let mut details = found.details();
    if !found.losses.is_empty() {
        details.extend(["Losses: ", &found.losses.join(", "), "\n"]);
    }
    if let Some(usage) = usage {
        details.extend(["\n", &usage.table()]);
    }
    let size = u64::MAX - file.limit() + io::copy(&mut file, &mut io::sink()).unwrap_or(0);
    let index = found.index;
    let Contents { keys, sessions } = found.contents;
    Ok(output::print(&format!(
        "Size          {size}\nIndex         {index}\nKeys          {keys}\n\
         Sessions      {sessions}\n\n{details}"
    )))
}

/// Fails if `init -restore` has set up `dir` for another cluster than that of the `snapshot`. The
/// leader cannot tell, because it knows no client yet. It could sign with the other cluster's agent
/// CA from then on, which the clients refuse.
pub(crate) fn check_cluster(
    dir: &Path,
    snapshot: &Path,
    reader: &SnapshotReader,
) -> Result<(), String> {
    if fs::exists(snapshot) && !fs::is_file(snapshot) {
        return Err(format!(
            "{} must be a regular file after 'init -restore', because it is read twice: first to \
             check that it is from the same cluster",
            snapshot.display()
        ));
    }
    // The restore itself reports a file that is missing, or plain and damaged.
    let Ok(file) = File::open(snapshot) else { return Ok(()) };
    let input = reader.open(file).map_err(|e| format!("{}: {e}", snapshot.display()))?;
    let is_encrypted = input.is_encrypted();
    let extras = match verified(input) {
        Ok(found) => found.extras,
        Err(e) if is_encrypted => return Err(format!("{}: {e}", snapshot.display())),
        Err(_) => None,
    };
    let cas = extras.map(|extras| extras.agent_cas).unwrap_or_default();
    let Ok(trusted) = layout::read_own(&dir.join(layout::CA)) else { return Ok(()) };
    let mut saved = cas.iter().filter_map(|(_, pem)| Authority::from_pem(pem));
    if cas.is_empty() || saved.any(|ca| trusted.contains(ca.certificate().trim())) {
        return Ok(());
    }
    Err(format!(
        "{} is from another cluster than the snapshot of 'init -restore'; restore that one, or \
         stop the agent, move its data directory and {}/cluster* away, and repeat 'init -restore'",
        snapshot.display(),
        dir.display()
    ))
}

/// Replaces the servers' whole state with a snapshot.
pub(super) async fn restore(p: &Parsed, client: &Client) -> CommandResult {
    // Check `-accept` first, so that a typing error does not use up the one-time ACL bootstrap.
    parse_losses(&p.many("accept").join(",")).context("Error")?;
    let reader = SnapshotReader::from_flags(p).context("Error")?;
    let pending = layout::pending_restore(client.token());
    if pending.is_some() {
        let snapshot = Path::new(file(p)?);
        check_cluster(&layout::own_dir(), snapshot, &reader).context("Error restoring snapshot")?;
    }
    let file = prepare_upload(p, &reader)?;
    match p.is_on("bootstrap") {
        true => restore_new(p, client, file).await?,
        false => restore_with_token(p, client, file).await?,
    }
    if let Some(path) = pending {
        // If the marker file cannot be removed, `doctor` reports it.
        let _ = fs::remove_guarded(&path);
        let _ = path.parent().map(|dir| fs::open_guarded(dir)?.sync_all());
    }
    Ok(output::print("Restored snapshot\n"))
}

/// Opens the snapshot for a restore. The servers verify it, but two cases need that earlier: a
/// corrupt file must not waste the one-time ACL bootstrap, and only this command can tell what is
/// wrong with an encrypted file. A pipe is not verified, because it cannot be read twice.
fn prepare_upload(p: &Parsed, reader: &SnapshotReader) -> CommandResult<Upload> {
    let mut file = open(p)?;
    if user_file::size(&file).is_some() {
        let input = reader.open(&mut file).context(CANNOT_OPEN)?;
        if input.is_encrypted() || p.is_on("bootstrap") {
            verified(input)?;
        }
        file.rewind().context("Error reading snapshot file")?;
    }
    reader.upload(file).context(CANNOT_OPEN)
}

async fn upload(p: &Parsed, client: &Client, file: Upload) -> CommandResult<()> {
    let path = p.with_query(PATH, &[("accept", Some(&p.many("accept").join(",")))]);
    let sent = client.upload(&path, file, TIMEOUT).await;
    let notes = sent.context("Error restoring snapshot")?;
    let notes = String::from_utf8_lossy(&notes);
    if notes.starts_with(archive::UNRELATED) || notes.starts_with(archive::BEFORE_REKEYING) {
        output::note(&notes);
    } else {
        output::note(differences(notes.lines()).trim_start());
    }
    Ok(())
}

async fn is_token_gone(p: &Parsed, client: &Client) -> bool {
    let own = client.read(&p.with_query("/v1/acl/token/self", &[]), READ_TIMEOUT).await;
    matches!(own, Err(HttpError::Status { code: 403, .. }))
}

async fn restore_with_token(p: &Parsed, client: &Client, file: Upload) -> CommandResult<()> {
    impact::confirm_restore(p, client).await?;
    upload(p, client, file).await?;
    // The restore may have deleted the caller's token. Check again after a pause before warning,
    // because the leader soon recreates a configured `initial_management` token.
    let stays_gone = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        is_token_gone(p, client).await
    };
    if is_token_gone(p, client).await && stays_gone.await {
        output::note(
            "Warning: your token does not exist any more, because the snapshot has replaced all \
             tokens. Use one from the time of the snapshot. If they are lost, run 'quorate acl \
             bootstrap', which says what to do.\n",
        );
    }
    Ok(())
}

/// `restore -bootstrap`: creates the first ACL token of new servers, and restores with it.
///
/// That token can be created only once, so its secret is printed in advance. It is printed again at
/// the end, unless the snapshot's tokens have replaced it.
async fn restore_new(p: &Parsed, client: &Client, file: Upload) -> CommandResult<()> {
    // Print the secret before the token is created, so that no interruption can lose it.
    let secret = random_id().context("Error creating a token")?.to_string();
    let shown = quorate_host::process::write_stderr(&format!(
        "Creating the first token.\nIf this is interrupted, repeat it with -token={secret} instead \
         of -bootstrap.\n"
    ));
    shown.context("Error writing to standard error")?;
    let first = bootstrap(p, client, &secret).await.map_err(|e| match e {
        HttpError::Status { code: 401 | 403, .. } => {
            format!("Error bootstrapping ACLs: {e} (with a token or without ACLs, omit -bootstrap)")
        }
        _ => format!("Error bootstrapping ACLs: {e}"),
    })?;
    let restored = upload(p, &first, file).await;
    // On servers of version 0.5, restoring a snapshot from before the ACL bootstrap lets anybody
    // bootstrap again. If the restore has deleted our token, try that before somebody else does.
    let is_replaced = restored.is_ok() && is_token_gone(p, &first).await;
    match if is_replaced { bootstrap(p, client, &secret).await } else { Ok(first) } {
        Ok(owner) => eprintln!("The new servers have this management token: {}", owner.token()),
        Err(HttpError::Status { code: 403, .. }) => {}
        Err(e) => eprintln!("Warning: run 'quorate acl bootstrap' if you have no token: {e}"),
    }
    if restored.is_err() {
        output::note("To try again, use that token in place of -bootstrap.\n");
    }
    restored
}

/// Creates the first token, and returns a client that sends it.
async fn bootstrap(p: &Parsed, client: &Client, secret: &str) -> Result<Client, HttpError> {
    let client = client.clone().with_token(NOBODY);
    let path = "/v1/acl/bootstrap";
    let body = json!({ "BootstrapSecret": secret }).to_string();
    let created = client.put(&p.with_query(path, &[]), body).await?;
    let created: Value = serde_json::from_slice(&created).unwrap_or_default();
    Ok(client.with_token(created["SecretID"].as_str().unwrap_or(NOBODY)))
}

/// Saves a snapshot of the servers' state, and verifies it while it is written. With recipients,
/// each part is encrypted before it reaches the file.
pub(super) async fn save(p: &Parsed, client: &Client) -> CommandResult {
    let path = file(p)?;
    let chosen = Recipients::parse(p.many("recipient")).context("Error in -recipient")?;
    // A backup job would overwrite the very snapshot that the server awaits.
    let is_replaced = fs::is_file(path) && !is_stdout(Path::new(path));
    if is_replaced && layout::pending_restore(client.token()).is_some() {
        return refuse(format!(
            "Error saving snapshot: {path} is not replaced, because this server still lacks the \
             data of 'init -restore'; 'quorate doctor' says how to restore it"
        ));
    }
    let (parts, received) = sync_channel(MAX_QUEUED_CHUNKS);
    let checking = thread::spawn(move || verified(Joined::new(received.into_iter().map(Ok))));
    let mut target = None;
    let mut written = Ok(());
    let url = p.with_query(PATH, &[]);
    let saved = client.follow_with_headers(&Method::GET, &url, TIMEOUT, |headers, part| {
        // A send fails if the verifying thread has found damage. Its error is reported below.
        let _ = parts.send(Bytes::copy_from_slice(part));
        written = write(&mut target, Path::new(path), part, || recipients(&chosen, headers));
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    let saved = saved.await;
    drop(parts);
    let checked = checking.join().unwrap_or_else(|_| refuse(CORRUPT));
    let cannot_write = |e| format!("Error writing snapshot file: {}", cannot_open(path, &e));
    let _ = saved.context("Error saving snapshot")?;
    written.map_err(cannot_write)?;
    let index = checked?.index;
    let is_encrypted = matches!(target, Some(Writer::Encrypted(_)));
    finish(target).map_err(cannot_write)?;
    if is_encrypted {
        output::note("The file is encrypted. To read it, give its private key with -identity.\n");
    }
    let done = format!("Saved and verified snapshot to index {index}\n");
    if is_stdout(Path::new(path)) {
        // On standard output, this line would become a part of the snapshot.
        output::note(&done);
        return Ok(output::print(""));
    }
    Ok(output::print(&done))
}

/// The keys to which `save` encrypts: those `chosen` by flags, or else those of the server. The
/// server names them in its response, so its setting applies on whichever host the command runs.
fn recipients(chosen: &Recipients, headers: &HeaderMap) -> io::Result<Recipients> {
    if !chosen.is_empty() {
        return Ok(chosen.clone());
    }
    let Some(list) = headers.get(RECIPIENTS_HEADER) else { return Ok(Recipients::default()) };
    Recipients::parse(String::from_utf8_lossy(list.as_bytes()).split(','))
        .map_err(|e| io::Error::other(format!("in the server's snapshots.recipients, {e}")))
}

/// Whether a path names standard output. It looks like a regular file if the shell has redirected
/// the output to one, but is a link that must not be replaced.
fn is_stdout(path: &Path) -> bool {
    ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"].map(Path::new).contains(&path)
}

/// A snapshot file that is being written, readable only by its owner. An existing file is not
/// replaced until [`SnapshotFile::finish`].
struct SnapshotFile {
    file: File,
    /// The temporary path and the final path. `None` for a pipe or a device, such as /dev/stdout.
    names: Option<(PathBuf, PathBuf)>,
}

impl SnapshotFile {
    fn create(path: &Path) -> io::Result<Self> {
        if is_stdout(path) || fs::metadata(path).is_ok_and(|m| !m.is_file && !m.is_dir) {
            return Ok(Self { file: user_file::open_device(path)?, names: None });
        }
        let mut new = path.as_os_str().to_owned();
        new.push(format!(".{}.tmp", std::process::id()));
        let file = user_file::create_private(new.as_ref())?;
        Ok(Self { file, names: Some((new.into(), path.to_owned())) })
    }

    fn finish(mut self) -> io::Result<()> {
        let Some((new, path)) = &self.names else { return Ok(()) };
        self.file.sync_all()?;
        fs::rename(new, path)?;
        let directory = path.parent().filter(|dir| !dir.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
        self.names = None;
        Ok(())
    }
}

impl Write for SnapshotFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        if let Some((new, _)) = &self.names {
            // Ignore a failure here, because the error that has led to this cleanup says more.
            let _ = fs::remove_file(new);
        }
    }
}

/// Writes a chunk of the snapshot. The first chunk creates the file.
fn write(
    target: &mut Option<Writer<SnapshotFile>>,
    path: &Path,
    part: &[u8],
    recipients: impl FnOnce() -> io::Result<Recipients>,
) -> io::Result<()> {
    let target = match target {
        Some(target) => target,
        None => target.insert(recipients()?.writer(SnapshotFile::create(path)?)?),
    };
    target.write_all(part)
}

fn finish(target: Option<Writer<SnapshotFile>>) -> io::Result<()> {
    target.map_or(Ok(()), |writer| writer.finish()?.finish())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use store::state::{Command, Op, Verb};

    fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut target = None;
        write(&mut target, path, bytes, || Ok(Recipients::default()))?;
        finish(target)
    }

    #[test]
    fn a_file_is_replaced_or_stays_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup.snap");
        for text in ["old", "new"] {
            replace(&path, text.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
        let blocked = dir.path().join("directory");
        fs::create_dir_all(blocked.join("not empty")).unwrap();
        assert!(replace(&blocked, b"new").is_err());
        let mut names: Vec<_> =
            fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, ["backup.snap", "directory"]);
    }

    #[test]
    fn a_pipe_is_written_to_and_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
        let reader = std::thread::spawn({
            let path = path.clone();
            move || fs::read(path).unwrap()
        });
        replace(&path, b"text").unwrap();
        assert!(!fs::metadata(&path).unwrap().is_file(), "it was replaced");
        assert_eq!(reader.join().unwrap(), b"text");
    }

    #[test]
    fn damaged_snapshots_are_found() {
        let mut state = State::default();
        let verb = Verb::Set("value".into(), 0);
        state.apply(7, Command::Keys(vec![Op { key: "key".into(), verb }]));
        let mut good = Vec::new();
        store::archive::pack(7, &state, &mut good).unwrap();
        let found = verified(&good[..]).unwrap();
        assert_eq!((found.index, found.contents), (7, Contents { keys: 1, sessions: 0 }));
        let mut bad = good.clone();
        bad[30] ^= 1;
        for bad in [&bad[..], &good[..good.len() / 2], b"text"] {
            assert!(
                verified(bad).unwrap_err().to_string().starts_with("Error verifying snapshot: ")
            );
        }
    }
}
