//! Snapshots that are encrypted with age: saving them, and every command that reads them.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::support::{Agent, Lab, Output, eventually, lab, quorate, require};

const SOON: Duration = Duration::from_secs(60);
/// A key pair that was made for the tests.
pub(crate) const PUBLIC: &str = "age1wcz7zfhjlzw52h44ffhld604e7d4ewf2vhmhdnkm6a3l5fa0hf9sefc869";
pub(crate) const PRIVATE: &str =
    "AGE-SECRET-KEY-1AEAHF626EUQZJAAJ56PXS4TXTNNUX4EDYVJHRLJ8DA7G728DCX8SADRJA6";
const OTHER_PUBLIC: &str = "age12uwqvdgvgqczcq7ugy7wwhgcq4f7ygvxya7f8gza582wtv5vjvws84vscd";
const OTHER_PRIVATE: &str =
    "AGE-SECRET-KEY-1P0GZP7A6YMDC6ULC5X7WWZ7PDFAHNXJ8FQEDD7JNW0ZVUXYXAWHS6LS999";

/// The flag that sets `snapshots.recipients`.
pub(crate) fn setting() -> String {
    format!(r#"-hcl=snapshots {{ recipients = ["{PUBLIC}"] }}"#)
}

/// The flags `-identity` for [`PRIVATE`] and [`OTHER_PRIVATE`].
fn identities(lab: &Lab) -> [String; 2] {
    [("own.key", PRIVATE), ("other.key", OTHER_PRIVATE)].map(|(name, key)| {
        format!("-identity={}", lab.write(name, &format!("# a comment\n{key}\n")).display())
    })
}

/// Runs a command, whose flags may follow its first two words, against an agent.
fn run(agent: &Agent, line: &str) -> Output {
    let addr = format!("-http-addr={}", agent.http());
    let mut words = Vec::from_iter(line.split_whitespace());
    words.insert(2, &addr);
    quorate(&words)
}

fn ok(agent: &Agent, line: &str) -> String {
    let out = run(agent, line);
    assert_eq!(out.code, Some(0), "{line}: {out:?}");
    out.stdout.trim().to_owned()
}

fn put(agent: &Agent, value: &str) {
    eventually("a write", SOON, || run(agent, &format!("kv put k {value}")).code == Some(0));
}

fn is_encrypted(path: impl AsRef<Path>) -> bool {
    fs::read(path).unwrap().starts_with(b"age-encryption.org/v1\n")
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut all = Vec::from_iter(all.filter(|p| p.extension().is_some_and(|e| e == extension)));
    all.sort();
    all
}

#[test]
fn only_the_right_key_and_an_intact_file_change_anything() {
    let Some(lab) = lab!() else { return };
    let [own, other] = identities(&lab);
    let server = lab.agent("s1", "127.0.0.11").server().arg(setting()).start();
    let client = lab.agent("c1", "127.0.0.12").arg("-retry-join=127.0.0.11").start();
    let [file, chosen, cut, changed] =
        ["file", "chosen", "cut", "changed"].map(|name| lab.path(name).display().to_string());
    put(&client, "saved");
    assert!(ok(&client, &format!("snapshot save {file}")).starts_with("Saved and verified"));
    ok(&client, &format!("snapshot save -recipient={OTHER_PUBLIC} {chosen}"));
    assert!(is_encrypted(&file) && is_encrypted(&chosen));
    assert_eq!(ok(&client, &format!("kv get {other} -snapshot={chosen} k")), "saved");
    let mut api = TcpStream::connect(server.http()).unwrap();
    api.write_all(b"GET /v1/snapshot HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    let mut response = Vec::new();
    api.read_to_end(&mut response).unwrap();
    assert!(response.windows(6).any(|start| start == b"\r\n\r\n\x1f\x8b"), "the API sends gzip");
    let mut bytes = fs::read(&file).unwrap();
    let shown = quorate(&["snapshot", "inspect", &own, &file]).stdout;
    assert!(shown.starts_with(&format!("Size          {}\n", bytes.len())), "{shown}");
    assert_eq!(quorate(&["snapshot", "inspect", "-format=json", &own, &file]).code, Some(0));

    put(&client, "later");
    fs::write(&cut, &bytes[..bytes.len() - 1]).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&changed, bytes).unwrap();
    for (flag, path, error) in [
        ("", &file, "it is encrypted; name the file with its private key in -identity"),
        (&other, &file, "it was encrypted to another key"),
        (&own, &chosen, "it was encrypted to another key"),
        (&own, &cut, "the encrypted file is damaged or truncated"),
        (&own, &changed, "the encrypted file is damaged or truncated"),
        ("-identity=/no/such/file", &file, "-identity /no/such/file: no such file"),
    ] {
        let inspect = ["snapshot", "inspect", flag, path].into_iter().filter(|w| !w.is_empty());
        for out in [
            quorate(&Vec::from_iter(inspect)),
            run(&client, &format!("snapshot restore {flag} {path}")),
            run(&client, &format!("snapshot restore -bootstrap {flag} {path}")),
            run(&client, &format!("kv get {flag} -snapshot={path} k")),
            run(&client, &format!("kv revert {flag} -snapshot={path} k")),
        ] {
            assert!(out.code == Some(1) && out.stderr.contains(error), "{error}: {out:?}");
            assert_eq!(out.stderr.lines().count(), 1, "{out:?}");
        }
    }
    assert_eq!(ok(&client, "kv get k"), "later");
    for line in
        [format!("kv revert {own} -snapshot={file} k"), format!("snapshot restore {own} {file}")]
    {
        put(&client, "later");
        ok(&client, &line);
        assert_eq!(ok(&client, "kv get k"), "saved");
    }
}

#[test]
fn a_private_key_in_the_wrong_place_is_refused_and_not_shown() {
    let Some(lab) = lab!() else { return };
    let settings = format!("data_dir = \"/d\"\nsnapshots {{ recipients = [\"{PRIVATE}\"] }}");
    let settings = lab.write("a.hcl", &settings).display().to_string();
    for words in [
        &["validate", &settings][..],
        &["snapshot", "save", &format!("-recipient={PRIVATE}"), "file"],
        &["snapshot", "inspect", &format!("-identity={PRIVATE}"), "file"],
    ] {
        let out = quorate(words);
        assert!(out.code == Some(1) && out.stderr.contains(" key"), "{out:?}");
        assert!(!format!("{out:?}").contains(&PRIVATE[20..]), "{out:?}");
    }
}

#[test]
fn scheduled_snapshots_are_encrypted_at_once_and_need_no_key_on_the_server() {
    let Some(lab) = lab!() else { return };
    let [own, _] = identities(&lab);
    let plain = lab.agent("s1", "127.0.0.11").server().arg("-hcl=snapshots { retain = 2 }");
    let dir = plain.data().join("snapshots");
    let mut server = plain.start();
    server.line("snapshot saved and verified", SOON);
    put(&server, "saved");
    server.kill();

    let remote = lab.path("remote");
    fs::create_dir(&remote).unwrap();
    let copy = format!(r#"-hcl=snapshots {{ command = ["cp", "{{}}", {remote:?}] }}"#);
    let spec = plain.arg(setting()).arg(copy);
    let mut server = spec.start();
    eventually("a copy", SOON, || files(&remote, "age").len() == 1);
    assert!(files(&remote, "snap").is_empty(), "the plain file is not copied");
    let first = files(&dir, "age");
    assert!(is_encrypted(&first[0]));
    put(&server, "later");
    let revert = format!("-snapshot={} k", dir.display());
    let refused = run(&server, &format!("kv revert {revert}"));
    assert!(refused.stderr.contains("-identity") && !refused.stderr.contains("skipped"));
    ok(&server, &format!("kv revert {own} {revert}"));
    assert_eq!(ok(&server, "kv get k"), "saved");

    // A restart repeats the command for the newest file, and keeps the schedule.
    server.kill();
    fs::remove_file(&files(&remote, "age")[0]).unwrap();
    let mut server = spec.start();
    eventually("another copy", SOON, || files(&remote, "age").len() == 1);
    assert_eq!(files(&dir, "age"), first);
    server.kill();

    let mut server = spec.clone().arg(r#"-hcl=snapshots { interval = "1s" }"#).start();
    eventually("old ones go", SOON, || !first[0].exists() && files(&dir, "snap").is_empty());
    server.kill();

    // A server that has lost its data keeps the snapshots of that data.
    let backups = files(&dir, "age");
    fs::remove_file(spec.data().join("store.redb")).unwrap();
    let _server = spec.arg(r#"-hcl=snapshots { interval = "1s" }"#).start();
    eventually("new ones come", SOON, || files(&dir, "age").len() == backups.len() + 2);
    assert!(backups.iter().all(|file| file.exists()));
}

#[test]
#[ignore = "needs age"]
fn the_standard_tool_opens_our_files_and_we_open_its_files() {
    let Some(lab) = lab!() else { return };
    require(&["age", "age-keygen"]);
    let tool = |line: String| {
        let (program, rest) = line.split_once(' ').unwrap();
        let out = Command::new(program).args(rest.split(' ')).output().unwrap();
        assert!(out.status.success(), "{line}: {out:?}");
        String::from_utf8(out.stdout).unwrap().trim().to_owned()
    };
    let [key, saved, plain, theirs] =
        ["key", "saved", "plain", "theirs"].map(|name| lab.path(name).display().to_string());
    tool(format!("age-keygen -o {key}"));
    let public = tool(format!("age-keygen -y {key}"));
    let spec = lab.agent("s1", "127.0.0.11").server();
    let spec = spec.arg(format!(r#"-hcl=snapshots {{ recipients = ["{PUBLIC}", "{public}"] }}"#));
    let server = spec.start();
    server.line("snapshot saved and verified", SOON);
    put(&server, "saved");
    ok(&server, &format!("snapshot save {saved}"));
    let scheduled = files(&spec.data().join("snapshots"), "age")[0].display().to_string();
    for file in [scheduled, saved] {
        tool(format!("age --decrypt -i {key} -o {plain} {file}"));
        assert_eq!(quorate(&["snapshot", "inspect", &plain]).code, Some(0));
    }
    tool(format!("age -r {public} -o {theirs} {plain}"));
    put(&server, "later");
    ok(&server, &format!("snapshot restore -identity={key} {theirs}"));
    assert_eq!(ok(&server, "kv get k"), "saved");
}
