//! Format versions: older files are read and upgraded, newer ones are refused and left alone.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

/// A state file of each format version, with sequence number 7. Version 1 lacks the field
/// `bootstrap`.
const SAMPLES: [(u32, &str); 4] = [
    (
        1,
        "71756f7261746500010000002d0000000700000000000000010101010101410181010101010101010200010909\
         0909090949098909090909090909026e39007f000009ed40dc0b93a866cfb44a",
    ),
    (
        2,
        "71756f7261746500020000006c0000000700000000000000010101010101410181010101010101010200010909\
         0909090949098909090909090909026e39007f000009ed40070001030303030303430383030303030303030101\
         0101010101410181010101010101010700007f000001ec400000000000000000000000000000000000003f0a0d\
         a025d5769a",
    ),
    (
        3,
        "71756f726174650003000000fcffffff6c00000007000000000000000101010101014101810101010101010102\
         000109090909090949098909090909090909026e39007f000009ed400700010303030303034303830303030303\
         030301010101010101410181010101010101010700007f000001ec400000000000000000000000000000000000\
         00e86dd3c51012d876",
    ),
    (
        4,
        "71756f726174650004000000fbffffff75000000070000000000000001010101010141018101010101010101\
         020001090909090909490989090909090909090000026e39007f000009ed4000010100000001070001030303\
         0303034303830303030303030301010101010101410181010101010101010700007f000001ec400000000000\
         000000000000000000000000004b22cebca11a2aa5",
    ),
];

fn sample_state(version: u32) -> Durable {
    let bootstrap = if version == 1 { Memory::blank() } else { promise() };
    Durable { bootstrap, ..durable(2) }
}

fn from_hex(text: &str) -> Vec<u8> {
    let digit = |d: u8| u8::try_from(char::from(d).to_digit(16).unwrap()).unwrap();
    text.as_bytes().chunks(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
}

const NEWER: u32 = format::VERSION + 1;

/// A state file of a newer quorate. Only its first 16 bytes have a known meaning.
fn newer_file() -> Vec<u8> {
    let version = NEWER.to_le_bytes();
    let inverted = (!NEWER).to_le_bytes();
    [&b"quorate\0"[..], &version, &inverted, b"something else"].concat()
}

/// All files below `path` with their contents.
fn files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(path).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), std::fs::read(&path).unwrap());
        }
    }
    found
}

#[test]
fn a_newer_directory_is_refused_and_left_as_it_is() {
    for (slot, other) in [(0, 1), (1, 0)] {
        let tmp = filled();
        let file = tmp.path().join(SLOTS[slot]);
        std::fs::write(&file, newer_file()).unwrap();
        // Other files may have a new format as well. They must not be reported as damaged.
        std::fs::create_dir(tmp.path().join("serf")).unwrap();
        std::fs::write(tmp.path().join(KEYRING), "{}").unwrap();
        std::fs::write(tmp.path().join(NODE_ID), "{}").unwrap();
        std::fs::remove_file(tmp.path().join(LOCK)).unwrap();
        let expected = format!(
            "{} was written by a newer quorate: it has format version {NEWER}, this quorate \
             reads versions up to {}; start the newer quorate, or choose another directory \
             with -data-dir",
            file.display(),
            format::VERSION
        );
        // Run twice: first with the other state file intact, and then with that file damaged.
        for _ in 0..2 {
            let before = files(tmp.path());
            for node_id in [None, Some(id(7))] {
                let e = DataDir::open(tmp.path(), node_id).unwrap_err().to_string();
                assert_eq!(e, expected);
                assert_eq!(files(tmp.path()), before);
            }
            std::fs::write(tmp.path().join(SLOTS[other]), "junk").unwrap();
        }
    }
}

#[test]
fn a_cut_header_is_damage() {
    let tmp = filled();
    for cut in 0..16 {
        for slot in SLOTS {
            std::fs::write(tmp.path().join(slot), &newer_file()[..cut]).unwrap();
        }
        let e = error(tmp.path());
        let fault = format!("state.0: cut short or overlong at {cut} bytes");
        assert!(e.contains("is damaged") && e.contains(&fault), "{e}");
    }
}

/// If this fails after a change of [`Durable`], do not change the samples. Raise `format::VERSION`,
/// let `format::decode_state` read the previous version, and add a sample of the new one.
#[test]
fn a_state_file_of_every_version_is_read() {
    for (version, hex) in SAMPLES {
        let (sequence, state) = format::decode(&from_hex(hex)).unwrap();
        assert_eq!((sequence, state), (7, sample_state(version)), "version {version}");
    }
    let (version, newest) = SAMPLES[SAMPLES.len() - 1];
    assert_eq!(version, format::VERSION);
    assert_eq!(format::encode(7, &sample_state(version)).unwrap(), from_hex(newest));
}

#[test]
fn an_older_directory_is_upgraded_by_the_first_save() {
    for (version, hex) in SAMPLES {
        let tmp = tempfile::tempdir().unwrap();
        for slot in SLOTS {
            std::fs::write(tmp.path().join(slot), from_hex(hex)).unwrap();
        }
        let (mut dir, mut state) = DataDir::open(tmp.path(), None).unwrap();
        assert_eq!(state, sample_state(version));
        state.generation += 1;
        dir.save(&state).unwrap();
        drop(dir);
        for slot in SLOTS {
            let bytes = std::fs::read(tmp.path().join(slot)).unwrap();
            assert_eq!(bytes[8..12], format::VERSION.to_le_bytes(), "{slot} of version {version}");
        }
        assert_eq!(load(tmp.path()), state);
    }
}

proptest! {
    #[test]
    fn any_bytes_are_read_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let tmp = tempfile::tempdir().unwrap();
        std::fs::create_dir(tmp.path().join("serf")).unwrap();
        for name in [SLOTS[0], SLOTS[1], NODE_ID, KEYRING] {
            let file = tmp.path().join(name);
            std::fs::write(&file, &bytes).unwrap();
            let _ = DataDir::open(tmp.path(), None);
            std::fs::remove_file(file).unwrap();
        }
    }

    /// Mutates a state file and repairs its checksum, so that the mutation reaches the decoder.
    #[test]
    fn any_state_is_refused_or_can_be_saved_again(
        sample in 0..SAMPLES.len(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
    ) {
        let mut bytes = from_hex(SAMPLES[sample].1);
        let body = bytes.len() - 8;
        for (at, byte) in changes {
            bytes[at.index(body)] = byte;
        }
        let sum = format::checksum(&bytes[..body]);
        bytes[body..].copy_from_slice(&sum.to_le_bytes());
        if let Ok((sequence, state)) = format::decode(&bytes) {
            let again = format::encode(sequence, &state).unwrap();
            prop_assert_eq!(format::decode(&again), Ok((sequence, state)));
        }
    }
}
