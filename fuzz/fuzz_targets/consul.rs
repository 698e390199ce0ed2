//! Fuzzes the import of Consul snapshots. Whatever the converter accepts, the state machine must be
//! able to restore and save.
//!
//! Truncated data is not imported, and an import lowers no index.
#![no_main]

use std::io::Read as _;

use flate2::read::GzDecoder;
use net_tokio::{fuzzing::Parser, http::consul_extras};
use store::{
    access::AclState,
    consul::convert,
    state::{Command, Outcome, State},
};

const PARSERS: [Parser; 1] = [Parser { check: records, seeds }];

quorate_fuzz::parsers_target!(PARSERS);

const HEADER: &[u8] = b"\x81\xa9LastIndex\x09";

/// The seed corpus: each record of a real Consul snapshot.
fn seeds() -> Vec<Vec<u8>> {
    let file = include_bytes!("../../tests/consul/1.8.7.snap");
    let mut tar = Vec::new();
    GzDecoder::new(&file[..]).read_to_end(&mut tar).expect("gzip");
    let start = tar.windows(9).position(|bytes| bytes == b"LastIndex").expect("a header");
    // The records begin after `LastIndex` and its value, which takes three bytes in this file.
    let mut rest = &tar[start + 12..];
    let mut all = Vec::new();
    while let Some(end) = (1..rest.len()).find(|end| records(&rest[..*end])) {
        all.push(rest[..end].to_vec());
        rest = &rest[end..];
    }
    // Add runs of consecutive records too, because some records refer to their neighbors.
    all.extend(Vec::from_iter(all.chunks(8).map(<[_]>::concat)));
    all
}

fn records(data: &[u8]) -> bool {
    let mut import = Vec::new();
    let converted = convert(&mut HEADER.chain(data), &mut |part| {
        import.extend(part);
        Ok(())
    });
    let Ok((last, mut report)) = converted else { return false };
    import.extend(last);
    consul_extras(&mut report);
    assert!(report.notes().all(|note| !note.contains(char::is_control)));

    let restore =
        |part: &[u8]| Command::Restore { offset: 0, part: part.to_vec().into(), is_last: true };
    let mut state = State::default();
    assert_eq!(state.apply(1, restore(&import[..import.len() - 1])).0, Outcome::BadSnapshot);
    assert!(state.keys().is_empty() && state.own().is_empty());
    assert_eq!(state.apply(2, restore(&import)).0, Outcome::Done);
    for (_, entry) in state.keys().tree("") {
        assert!(entry.modify_index <= state.client_index(), "an index would go back");
        assert!(entry.session.is_none_or(|id| state.sessions().get(id).is_some()));
    }
    let mut acls = AclState::new("dc1");
    state.own().tree("").for_each(|(key, entry)| acls.set(key, &entry.value));
    assert_eq!(State::from_bytes(&state.to_bytes()), Some(state), "changed by saving");
    true
}
