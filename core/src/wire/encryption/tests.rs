//! Tests with several senders and receivers.

use super::*;
use alloc::vec;
use proptest::prelude::*;

fn key(n: u8) -> Key {
    Key::new(&[n; 32]).unwrap()
}

fn encryptor(ring: Keyring, boot: u8) -> Encryptor {
    Encryptor::new(ring, [boot; SALT_BYTES], 4)
}

fn packet(s: &mut Encryptor, body: &[u8]) -> Vec<u8> {
    let mut out = vec![];
    s.begin(&mut out);
    out.extend_from_slice(body);
    s.finish(ENCRYPTION_HEAD_BYTES, &mut out);
    out
}

fn opened(s: &mut Encryptor, p: &[u8]) -> Result<Vec<u8>, DecryptError> {
    let mut bytes = p.to_vec();
    s.open(ENCRYPTION_HEAD_BYTES, &mut bytes).map(|()| bytes.split_off(ENCRYPTION_HEAD_BYTES))
}

#[test]
fn keys_have_the_lengths_consul_accepts() {
    for n in 0..64 {
        assert_eq!(Key::new(&vec![1; n]).is_ok(), matches!(n, 16 | 24 | 32), "{n}");
    }
    assert!(!alloc::format!("{:?}", key(77)).contains("77, 77"), "a key in a log");
}

#[test]
fn a_datagram_opens_once_and_only_with_the_key() {
    let mut a = encryptor(Keyring::new(key(1)), 1);
    let mut b = encryptor(Keyring::new(key(1)), 2);
    let mut stranger = encryptor(Keyring::new(key(2)), 3);
    let p = packet(&mut a, b"hello");
    assert!(!p.windows(5).any(|w| w == b"hello"));
    assert_eq!(opened(&mut b, &p).as_deref(), Ok(&b"hello"[..]));
    assert_eq!(opened(&mut b, &p), Err(DecryptError::Replay));
    assert_eq!(opened(&mut stranger, &p), Err(DecryptError::Key));
    assert_eq!(opened(&mut a, &p), Err(DecryptError::Replay), "our own, sent back");
}

#[test]
fn after_a_restart_nothing_is_encrypted_with_the_same_key_and_counter() {
    let mut a = encryptor(Keyring::new(key(1)), 1);
    let mut b = encryptor(Keyring::new(key(1)), 2);
    let old = packet(&mut a, b"hello");
    assert!(opened(&mut b, &old).is_ok());
    a.restart([3; SALT_BYTES]);
    let new = packet(&mut a, b"hello");
    assert_ne!(new[ENCRYPTION_HEAD_BYTES..], old[ENCRYPTION_HEAD_BYTES..]);
    assert_eq!(opened(&mut b, &new).as_deref(), Ok(&b"hello"[..]));
    assert_eq!(opened(&mut b, &old), Err(DecryptError::Replay));
    for own in [old, new] {
        assert_eq!(opened(&mut a, &own), Err(DecryptError::Replay), "our own, sent back");
    }
    (0..100).for_each(|n| a.restart([n; SALT_BYTES]));
    assert_eq!(a.earlier.len(), MAX_OLD_BOOT_IDS);
}

#[test]
fn every_flipped_bit_is_detected_and_changes_no_state() {
    let mut a = encryptor(Keyring::new(key(1)), 1);
    let mut b = encryptor(Keyring::new(key(1)), 2);
    let p = packet(&mut a, b"hello");
    for bit in 0..p.len() * 8 {
        let mut bad = p.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(opened(&mut b, &bad), Err(DecryptError::Key), "bit {bit}");
    }
    assert!(b.peers.is_empty());
    assert!(opened(&mut b, &p).is_ok());
}

#[test]
fn members_understand_each_other_during_a_key_rotation() {
    let mut a = encryptor(Keyring::new(key(1)), 1);
    let mut b = encryptor(Keyring::new(key(1)), 2);
    let both = |s: &mut Encryptor, f: &dyn Fn(&mut Keyring)| {
        let mut ring = s.ring().clone();
        f(&mut ring);
        s.set_ring(ring);
    };
    both(&mut a, &|r| r.install(key(2)).unwrap());
    both(&mut b, &|r| r.install(key(2)).unwrap());
    let old = packet(&mut a, b"old");
    both(&mut a, &|r| r.use_key(&key(2)).unwrap());
    let new = packet(&mut a, b"new");
    assert_eq!(opened(&mut b, &new).as_deref(), Ok(&b"new"[..]));
    assert_eq!(opened(&mut b, &old).as_deref(), Ok(&b"old"[..]), "under way meanwhile");
    assert_eq!(opened(&mut b, &new), Err(DecryptError::Replay), "seen under the other key");
    let in_use = |b: &Encryptor, n, at| {
        b.user_of(key(n).id(), Instant::from_nanos(at), Duration::from_nanos(5)).is_some()
    };
    assert!(in_use(&b, 2, 4) && !in_use(&b, 2, 5), "not forever");
    assert!(!in_use(&b, 1, 4), "a late one does not count");
    assert!(b.uses_other_key(b.arrival.1), "b has not switched yet");
    both(&mut b, &|r| {
        r.use_key(&key(2)).unwrap();
        assert_eq!(r.remove(&key(2)), Err(KeyError::Primary));
        r.remove(&key(1)).unwrap();
        assert_eq!(r.remove(&key(1)), Err(KeyError::Unknown));
    });
    assert_eq!(opened(&mut b, &new), Err(DecryptError::Replay), "seen before the key went");
    let back = packet(&mut b, b"back");
    assert_eq!(opened(&mut a, &back).as_deref(), Ok(&b"back"[..]));
}

#[test]
fn keyring_and_senders_are_limited() {
    let mut ring = Keyring::new(key(0));
    (1..8).for_each(|n| ring.install(key(n)).unwrap());
    assert_eq!(ring.install(key(9)), Err(KeyError::Full));
    assert_eq!(ring.install(key(3)), Ok(()), "there already");
    let mut b = encryptor(Keyring::new(key(0)), 200);
    for n in 0..100 {
        let p = packet(&mut encryptor(Keyring::new(key(0)), n), b"x");
        assert!(opened(&mut b, &p).is_ok());
        assert!(b.peers.len() <= 4);
    }
}

#[test]
fn streams_have_a_key_per_direction_and_an_order() {
    let (mut out, mut back) = StreamCipher::pair(&key(1), &[1; 16], &[2; 16]);
    let (mut their_in, _) = StreamCipher::pair(&key(1), &[1; 16], &[2; 16]);
    let mut one = *b"one";
    let tag = out.encrypt(b"", &mut one);
    let mut wrong_way = one;
    assert!(!back.decrypt(b"", &mut wrong_way, &tag));
    let mut again = one;
    assert!(their_in.decrypt(b"", &mut one, &tag));
    assert_eq!(&one, b"one");
    assert!(!their_in.decrypt(b"", &mut again, &tag), "a frame comes once");
}

proptest! {
    /// The replay window gives the same answers as a set of all counters that were received.
    #[test]
    fn the_window_takes_each_once(counters in prop::collection::vec(1_u64..3000, 1..400)) {
        let mut w = Window::default();
        let mut seen = alloc::collections::BTreeSet::new();
        for c in counters {
            let highest = seen.last().copied().unwrap_or(0);
            let wanted = !seen.contains(&c) && (c > highest || highest - c < WINDOW);
            prop_assert_eq!(w.is_new(c), wanted, "{} after {}", c, highest);
            if w.is_new(c) {
                w.mark(c);
                seen.insert(c);
            }
        }
    }
}

#[test]
fn a_sender_that_was_quiet_among_thousands_cannot_be_replayed() {
    let ring = Keyring::new(Key::new(&[1; 32]).unwrap());
    let sender = |n: u128| Encryptor::new(ring.clone(), n.to_be_bytes(), 100_000);
    let send = |from: &mut Encryptor| {
        let mut bytes = Vec::new();
        from.begin(&mut bytes);
        from.finish(ENCRYPTION_HEAD_BYTES, &mut bytes);
        bytes
    };
    let mut receiver = sender(0);
    let mut first = sender(1);
    let mut open = |bytes: &Vec<u8>| receiver.open(ENCRYPTION_HEAD_BYTES, &mut bytes.clone());
    let [old, late, new] = [(); 3].map(|()| send(&mut first));
    assert_eq!(open(&old), Ok(()));
    (2..5000).for_each(|n| open(&send(&mut sender(n))).unwrap());
    let replay = Err(DecryptError::Replay);
    assert_eq!([&old, &new, &old, &late].map(open), [replay, Ok(()), replay, Ok(())]);
    assert!(receiver.peers.len() <= MAX_ACTIVE_PEERS);
}

#[test]
fn only_a_local_key_has_a_twin_and_only_with_its_secret() {
    let secret = [1; 32];
    let local = Key::local(&[2; 24], &secret);
    let twin = local.twin(&secret);
    assert_ne!(twin, local);
    assert_eq!(local.twin(&[3; 32]), local);
    for ordinary in [key(2), Key::new(&[2; 16]).unwrap(), local.stand_in(), twin] {
        assert_eq!(ordinary.twin(&secret), ordinary);
    }
}
