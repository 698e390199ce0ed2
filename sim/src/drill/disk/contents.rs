//! What is read from a saved snapshot without restoring it.

use std::collections::BTreeMap;

use bytes::Bytes;
use store::{
    archive::{self, Joined},
    consul,
    state::{Command, Contents, Entry, Expiry, Key, Op, State, Verb},
};

use crate::{drill::Checked, keyed::Draws};

type Values = BTreeMap<Key, Bytes>;

fn write(state: &mut State, command: fn(Vec<Op>) -> Command, key: &str, verb: Verb) {
    state.apply(state.index() + 1, command(vec![Op { key: key.into(), verb }]));
}

/// Splits `bytes` into parts of a random size, with an empty part before each.
fn cut(bytes: &[u8], draws: &mut Draws) -> Vec<Bytes> {
    let parts = bytes.chunks(draws.between(1, 40) as usize).map(Bytes::copy_from_slice);
    parts.flat_map(|part| [Bytes::new(), part]).collect()
}

fn scan(parts: Vec<Bytes>) -> Option<(Values, Expiry)> {
    let mut values = Values::new();
    let take = |key, entry: Entry| drop(values.insert(key, entry.value));
    let expiry = State::scan_keys(parts.into_iter(), take)?;
    Some((values, expiry))
}

/// The file `state.bin` of Consul with these keys, in MessagePack.
fn of_consul(values: &Values) -> Vec<u8> {
    let text = |bytes: &[u8]| [&[0xa0 + bytes.len() as u8][..], bytes].concat();
    let mut file = b"\x81\xa9LastIndex\x01".to_vec();
    for (key, value) in values {
        let fields = [&b"Key"[..], key.as_bytes(), b"Value", &value[..]].map(text);
        file.extend([2, 0x82].into_iter().chain(fields.concat()));
    }
    file
}

/// Checks that counts, keys and ACLs equal what was written, however the snapshot is cut into
/// parts.
pub(super) fn inspect(draws: &mut Draws) -> Checked {
    let mut state = State::default();
    let mut values = Values::new();
    let mut kinds = BTreeMap::new();
    for n in 0..draws.between(1, 5) {
        let key = format!("key-{n}");
        let value = Bytes::from(draws.bits().to_string());
        write(&mut state, Command::Keys, &key, Verb::Set(value.clone(), 0));
        values.insert(key.into(), value);
    }
    let expires = draws.percent(50);
    if expires {
        write(&mut state, Command::Keys, "key-0", Verb::Expire { after_ms: 5, now_ms: 7 });
    }
    let tokens = draws.below(4) as usize;
    let is_bootstrapped = draws.percent(30);
    let mut own = Vec::new();
    if is_bootstrapped {
        own.push("acl-first".to_owned());
    }
    for (kind, count) in [("token", tokens), ("policy", draws.below(3) as usize)] {
        own.extend((0..count).map(|n| format!("acl/{kind}/{n}")));
        if count > 0 {
            kinds.insert(kind.to_owned(), count);
        }
    }
    // The bare prefix `acl/role/` names no role, so the snapshot's inventory must not count it.
    if draws.percent(30) {
        own.push("acl/role/".to_owned());
    }
    own.iter().for_each(|key| write(&mut state, Command::Own, key, Verb::Set("{}".into(), 0)));

    let mut file = Vec::new();
    let mut saved = Vec::new();
    archive::pack(state.index(), &state, &mut file).map_err(|e| e.to_string())?;
    let pieces = cut(&file, draws);
    let joined = || Joined::new(pieces.iter().cloned().map(Ok));
    ensure!(archive::unpack(joined(), |_, _| false).is_err(), "a refused part is not reported");
    let index = archive::unpack(joined(), |part, _| {
        saved.extend_from_slice(&part);
        true
    });
    let parts = cut(&saved, draws);
    let all = || parts.iter().cloned();
    let origin = State::origin(all()).map(|(index, _)| index);
    ensure_eq!((index, origin), (Ok(state.index()), Some(state.index())), "its index");
    let contents = Contents { keys: values.len(), sessions: 0 };
    ensure_eq!(State::inventory(all()), Some((contents, kinds)), "its inventory");
    for is_secondary in [false, true] {
        // The anonymous token always exists, so only a second token shows that ACLs are in use.
        let has_acls = is_bootstrapped || is_secondary && tokens > 1;
        let found = State::lacks_acls(all(), is_secondary);
        ensure_eq!(found, !own.is_empty() && !has_acls, "it lacks ACLs with {own:?}");
    }
    let (found, expiry) = scan(parts).ok_or("its keys are not read")?;
    ensure_eq!((&found, expiry.of("key-0")), (&values, expires.then_some(12)), "its keys");
    ensure!(scan(cut(&saved[..saved.len() - 1], draws)).is_none(), "a cut snapshot is read");

    let converted = consul::convert(&mut &of_consul(&values)[..], &mut |_| Ok(()));
    let (import, _) = converted.map_err(|e| e.to_string())?;
    ensure_eq!(scan(cut(&import, draws)), Some((values, Expiry::default())), "Consul's keys");
    Ok(())
}
