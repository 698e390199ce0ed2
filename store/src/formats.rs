//! Tests that everything which is stored or sent keeps the encoding that earlier releases wrote.
//!
//! `0.2.0.txt` has a line for each kind of value that version 0.2.0 knows: its type, its name, and
//! its encoding in hexadecimal digits. The files of later releases have what those have added.
//! `0.2.0.redb.gz` is a file of version 0.2.0. The files `*-json.txt` have values in JSON, which
//! `net-tokio/agent/src/rpc/message/tests.rs` reads. None of them ever changes: they are what is on
//! disks. `next.txt` has the kinds that were added since.

mod log_entries;
mod values;

use std::fmt::Debug;

use bytes::Bytes;
use quorate_core::PROTOCOL_VERSIONS;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    disk::Disk,
    encoding::{decode, decode_start, encode, hex},
    server::{Lead, Request, Response},
    state::{Answer, Command, Contents, Op, Query, State, Verb, import::Record},
    versions::RELEASED,
};

/// The recorded encodings of each release, with the protocol version that has introduced them.
const KINDS: [(&str, u8); 6] = [
    (include_str!("formats/0.2.0.txt"), RELEASED),
    (include_str!("formats/0.3.0.txt"), 3),
    (include_str!("formats/0.4.0.txt"), 4),
    (include_str!("formats/0.5.0.txt"), 5),
    (include_str!("formats/0.6.0.txt"), 6),
    (include_str!("formats/next.txt"), 7),
];
/// Prefixes of the lines in `formats/*.txt` that record encodings of types outside this crate.
/// `net-tokio/agent/src/rpc/message/tests.rs` checks those.
const ELSEWHERE: [&str; 11] = [
    "Message",
    "Asked",
    "Replied",
    "Request Sign",
    "Request Pass",
    "Request History",
    "Request Forward",
    "Response Signed",
    "Response Passed",
    "Response NoPath",
    "Response History",
];
const FILE: &[u8] = include_bytes!("formats/0.2.0.redb.gz");

/// The lines in `formats/*.txt` that record encodings of this crate's types, each with the protocol
/// version that has introduced it.
fn kept() -> impl Iterator<Item = (&'static str, u8)> {
    let all = KINDS.iter().flat_map(|(lines, since)| lines.lines().map(|line| (line, *since)));
    all.filter(|(line, _)| !ELSEWHERE.iter().any(|start| line.starts_with(start)))
}

/// Formats a value as a line of `formats/*.txt`: its type, its variant, and its encoding in hex.
fn line<T: Serialize + Debug>(kind: &str, value: &T) -> String {
    let text = format!("{value:?}");
    let name: String = text.chars().take_while(|c| c.is_alphanumeric()).collect();
    format!("{kind} {name} {}", hex(&encode(value)))
}

/// Compares the encodings of example values with the lines recorded in `formats/*.txt`.
#[derive(Default)]
struct Check {
    seen: usize,
    /// The lines of values whose encoding is not recorded yet.
    new: Vec<String>,
}

impl Check {
    fn see<T: Serialize + DeserializeOwned + PartialEq + Debug>(
        &mut self,
        kind: &str,
        values: Vec<T>,
    ) {
        for value in &values {
            let line = line(kind, value);
            if !kept().any(|(l, _)| l == line) {
                self.new.push(line);
            }
            let bytes = encode(value);
            assert_eq!(decode::<T>(&bytes).as_ref(), Some(value));
            // Trailing bytes must not change the result, because a later version may append fields.
            let longer = [&bytes[..], b"more"].concat();
            assert_eq!(decode_start::<T>(&longer), decode(&bytes).map(|v| (v, &b"more"[..])));
        }
        self.seen += values.len();
        check_all_kinds_are_there(kind, &values);
    }
}

/// Asserts that `values` has every variant of an enum. The variants are found by decoding each
/// possible first byte, which is the variant's number, followed by zeros, which are valid for every
/// payload.
fn check_all_kinds_are_there<T: Serialize + DeserializeOwned>(kind: &str, values: &[T]) {
    let is_known = |n: u8| {
        let mut bytes = [0; 512];
        bytes[0] = n;
        decode_start::<T>(&bytes).is_some()
    };
    let is_enum = !is_known(127);
    let known: Vec<u8> = (0..127).filter(|n| is_enum && is_known(*n)).collect();
    let mut given: Vec<u8> = values.iter().map(|value| encode(value)[0]).collect();
    given.sort_unstable();
    given.dedup();
    assert!(!is_enum || known == given, "{kind}: values.rs lacks a kind");
}

#[test]
fn every_kind_is_encoded_as_in_earlier_versions() {
    let mut check = Check::default();
    values::all(&mut check);
    assert!(
        check.new.is_empty(),
        "this differs from what earlier versions write and read, or it is new. Never change what \
         was released. If it is new, add these lines to next.txt:\n{}",
        check.new.join("\n")
    );
    assert_eq!(check.seen, kept().count(), "a kind was removed from values.rs");
}

fn check_since<T: Serialize + Debug>(kind: &str, values: &[T], since: impl Fn(&T) -> u8) {
    for value in values {
        let line = line(kind, value);
        let since = since(value);
        let known = kept().find(|(l, _)| *l == line).map(|(_, since)| since);
        assert_eq!(Some(since), known, "{line}: since which version is it known?");
    }
}

#[test]
fn a_new_kind_says_since_when_members_know_it() {
    let is_spoken = |(lines, since): &(&str, u8)| lines.is_empty() || *since <= PROTOCOL_VERSIONS.1;
    assert!(KINDS.iter().all(is_spoken), "a new kind needs a new protocol version");
    check_since("Command", &values::commands(), Command::since);
    check_since("Query", &values::queries(), Query::since);
    check_since("Request", &values::requests(), Request::since);
    check_since("Verb", &values::verbs(), Verb::since);
    // These two types have no `since` method, which names the first protocol version that knows a
    // variant, because all releases know all their variants. Whoever adds a variant must add the
    // method, and check it before the variant is written or sent.
    check_since("ServerChange", &values::changes(), |_| RELEASED);
    check_since("Body", &values::bodies(), |_| RELEASED);
}

#[test]
fn commands_and_snapshots_begin_with_the_version_of_their_format() {
    for command in values::commands() {
        let bytes = command.to_bytes();
        assert_eq!(bytes, [&[1][..], &encode(&command)].concat());
        let bytes = Bytes::from(bytes);
        assert_eq!(Command::from_bytes(&bytes), Some(command));
        // Trailing bytes are refused: a server that skipped a field would diverge from the others.
        assert_eq!(Command::from_bytes(&[&bytes[..], &[0]].concat().into()), None);
    }
    let mut state = values::state();
    let bytes = state.to_bytes();
    assert_eq!(bytes, [&[1][..], &encode(&state)].concat());
    assert_eq!(State::from_bytes(&[&bytes[..], &[0]].concat()), None);
    assert_eq!(State::from_bytes(&bytes).as_ref(), Some(&state));
    // A state that has internal records, such as ACL tokens, is written in format version 2.
    let mut full = state.clone();
    let op = Op { key: "a".into(), verb: Verb::Set("secret".into(), 0) };
    full.apply(100, Command::Own(vec![op]));
    let full_bytes = full.to_bytes();
    assert_eq!(full_bytes[0], 2);
    assert_eq!(State::from_bytes(&full_bytes).as_ref(), Some(&full));
    let Answer::Copy(public) = full.answer(&Query::Snapshot) else { panic!() };
    state.skip(100);
    assert_eq!((public.keys(), public.own()), (state.keys(), state.own()));
    for bytes in [bytes, full_bytes] {
        let parts = |size| bytes.chunks(size).map(Bytes::copy_from_slice).collect::<Vec<_>>();
        for size in [1, 7, bytes.len()] {
            let read = State::from_parts(parts(size).into_iter());
            assert_eq!(read.as_ref().map(State::to_bytes).as_ref(), Some(&bytes));
            let contents = State::contents(parts(size).into_iter()).unwrap();
            let keys = state.keys().len();
            let sessions = state.sessions().iter().len();
            assert_eq!(contents, Contents { keys, sessions });
        }
        assert_eq!(State::from_bytes(&bytes[7..]), None);
    }
}

/// The encodings of a type that are recorded in `formats/*.txt`.
fn kept_bytes(kind: &str) -> impl Iterator<Item = Vec<u8>> {
    kept().filter(move |(line, _)| line.split(' ').next() == Some(kind)).map(|(line, _)| {
        let digits = line.rsplit(' ').next().unwrap();
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        (0..digits.len()).step_by(2).map(byte).collect()
    })
}

#[test]
fn an_import_and_a_snapshot_of_version_0_5_0_are_read() {
    // Leave out the `Fence` records. They tie an import to a live migration from Consul, so the
    // import would be refused here, where no migration is running.
    let records = kept_bytes("Record").filter(|r| !matches!(decode(r), Some(Record::Fence(_))));
    let part = [128].into_iter().chain(records.flatten()).collect();
    let mut imported = State::default();
    imported.apply(2, Command::Restore { offset: 0, part, is_last: true });
    let values::Snapshot(bytes) = decode(&kept_bytes("Snapshot").next().unwrap()).unwrap();
    assert_eq!(bytes[0], 4);
    for state in [imported, State::from_bytes(&bytes).unwrap()] {
        let key = state.keys().get("a/b").unwrap();
        assert_eq!((&key.value[..], key.flags, key.modify_index), (&b"v"[..], 42, 300));
        assert_eq!(state.sessions().iter().len(), 1);
        assert_eq!(state.own().get("acl/query/a").unwrap().value, "{}");
        assert!(state.client_index() > 900 && state.index_offset() > 0);
    }
}

#[test]
fn the_commands_of_format_2_are_read() {
    let read = |bytes: Vec<u8>| {
        let values::Logged(entry) = decode(&bytes).unwrap();
        Command::from_bytes(&entry).unwrap()
    };
    let commands: Vec<Command> = kept_bytes("Logged").map(read).collect();
    assert_eq!(commands, values::commands_of_format_2());
    assert!(commands.iter().all(|command| command.since() == 6));
}

#[test]
fn a_file_of_version_0_2_0_is_read() {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    std::io::copy(&mut flate2::read::GzDecoder::new(FILE), &mut file).unwrap();
    let mut expected = values::image();
    expected.entries.clear();
    values::writes().iter().for_each(|write| expected.apply(write));
    let mut disk = Disk::open(file.path()).unwrap();
    assert_eq!(disk.load().unwrap(), Some(expected));
}
