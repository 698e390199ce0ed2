//! Encryption: ChaCha20-Poly1305 (RFC 8439) with keys derived from the cluster's key by HKDF-SHA256
//! (RFC 5869).
//!
//! Datagrams: a sender draws a random boot ID at startup and derives its own key from the cluster's
//! key and that ID. The nonce is a counter, so no nonce is used twice with one key, and a receiver
//! can drop what it has seen (a window of 1024 counters, as in RFC 6479). Streams: both sides add
//! random bytes to the keys, so a recording cannot be played back to either of them.
//!
//! Packets with a wrong authentication tag change no state.

use alloc::{collections::BTreeMap, vec::Vec};
use chacha20poly1305::{
    ChaCha20Poly1305, KeyInit, Tag,
    aead::{AeadInOut, inout::InOutBuf},
};
use core::{fmt, net::SocketAddr, time::Duration};
use hkdf::Hkdf;
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use crate::time::Instant;

/// Size of an authentication tag in bytes.
pub const TAG_BYTES: usize = 16;
/// Size in bytes of a salt, from which a sender's datagram key or a stream's keys are derived.
pub const SALT_BYTES: usize = 16;
/// Size of key ID, boot ID and counter, which precede the encrypted part of a datagram, in bytes.
pub(super) const ENCRYPTION_HEAD_BYTES: usize = 4 + SALT_BYTES + 8;
/// Size of the replay window: how far a datagram's counter may be behind its sender's highest one.
const WINDOW: u64 = 1024;
/// Maximum number of senders for which a cipher and a replay window are kept. For senders that were
/// heard less recently, only the highest counter is kept.
const MAX_ACTIVE_PEERS: usize = 4096;
/// Number of its earlier boot IDs (the random salts that identify a sender) that a node remembers,
/// to reject replays of its own datagrams.
const MAX_OLD_BOOT_IDS: usize = 16;
/// Number of 64-bit words in the bitmap of a replay window.
const WORDS: usize = (WINDOW / 64) as usize;
/// The first bytes of a key's stand-in. An operator sees them in Base64, as `ConcealedKey`.
const STAND_IN_PREFIX: [u8; 9] = [0x0a, 0x89, 0xdc, 0x79, 0xa9, 0x5e, 0x74, 0xa7, 0xb2];

/// The bytes of [`Key::none`]. An operator sees them as `ThisClusterHasNoGossipKeyAsOfYet`.
const NO_KEY: [u8; 24] = [
    0x4e, 0x18, 0xac, 0x0a, 0x5b, 0xac, 0xb5, 0xea, 0xc7, 0x6a, 0xc3, 0x68, 0x1a, 0x8b, 0x2c, 0x8a,
    0x92, 0x9e, 0xc8, 0x0b, 0x0e, 0x7d, 0x87, 0xad,
];

/// Random bytes for deriving a key from the gossip key. Each side of a stream draws a salt, and so
/// does each sender of datagrams, whose salt is called its boot ID.
pub type Salt = [u8; SALT_BYTES];

/// Identifies a key on the wire without revealing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub [u8; 4]);

/// Why bytes are not a key, or a keyring cannot be changed like this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum KeyError {
    /// The length is not one that Consul accepts.
    #[error("the key is {0} bytes long; use 16, 24 or 32")]
    Length(usize),
    /// The key is not in the keyring.
    #[error("the key is not in the keyring")]
    Unknown,
    /// The agent encrypts with this key.
    #[error(
        "this is the primary key; switch to another key with 'keyring -use' before you remove it"
    )]
    Primary,
    /// The agent at this address still encrypts with this key.
    #[error(
        "the agent at {0} still encrypts with this key; switch all agents with 'keyring -use' first"
    )]
    InUse(SocketAddr),
    /// The keyring has reached its limit.
    #[error("the keyring is full ({max} keys); remove one first", max = Keyring::MAX)]
    Full,
}

/// A key shared by all agents of a cluster: 16, 24 or 32 bytes.
#[derive(Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Key(Vec<u8>);

impl fmt::Debug for Key {
    /// Prints the ID, never the key: many people read logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({:02x?})", self.id().0)
    }
}

impl Key {
    /// Takes 16, 24 or 32 bytes.
    ///
    /// # Errors
    /// Fails with [`KeyError::Length`] for any other length.
    pub fn new(bytes: &[u8]) -> Result<Self, KeyError> {
        match bytes.len() {
            16 | 24 | 32 => Ok(Self(bytes.to_vec())),
            n => Err(KeyError::Length(n)),
        }
    }

    /// The keyring entry that stands for no encryption. An agent that has it also accepts
    /// plaintext, and sends plaintext while it is the primary key. So an ordinary rotation takes a
    /// running cluster from plaintext to encrypted gossip.
    #[doc(hidden)]
    pub fn none() -> Self {
        Self(NO_KEY.to_vec())
    }

    /// Whether this is [`Key::none`].
    #[doc(hidden)]
    pub fn is_none(&self) -> bool {
        self.0 == NO_KEY
    }

    /// The secret, for a keyring file or an operator who asks for it.
    pub fn reveal(&self) -> &[u8] {
        &self.0
    }

    /// The key's ID on the wire.
    pub fn id(&self) -> KeyId {
        KeyId(self.derive(&[], "quorate 1 key id"))
    }

    /// What names this key in a message that must not reveal it. A stand-in stands for itself.
    pub(crate) fn stand_in(&self) -> Self {
        if self.is_stand_in() {
            return self.clone();
        }
        let hash = self.derive::<23>(&[], "quorate 1 key stand-in");
        Self([&STAND_IN_PREFIX[..], &hash].concat())
    }

    /// Whether this only names a key, see [`crate::KeySharing::Concealed`].
    pub(crate) fn is_stand_in(&self) -> bool {
        self.0.starts_with(&STAND_IN_PREFIX)
    }

    /// Makes a *local* key, which stays in its datacenter. It ends with a tag by which the holders
    /// of `secret` recognize it. To everybody else it is an ordinary key.
    #[doc(hidden)]
    pub fn local(random: &[u8; 24], secret: &[u8; 32]) -> Self {
        let tag = Self(random.to_vec()).derive::<8>(secret, "quorate 1 local key");
        Self([&random[..], &tag].concat())
    }

    /// The key that takes the place of this one outside its datacenter. An ordinary key stands for
    /// itself. The twin of a [local](Self::local) key does not reveal that key, and cannot be
    /// computed without `secret`.
    #[doc(hidden)]
    #[must_use]
    pub fn twin(&self, secret: &[u8; 32]) -> Self {
        if self.0.first_chunk().is_some_and(|random| Self::local(random, secret) == *self) {
            return Self(self.derive::<32>(secret, "quorate 1 key twin").to_vec());
        }
        self.clone()
    }

    fn derive<const N: usize>(&self, salt: &[u8], what: &str) -> [u8; N] {
        let mut out = [0; N];
        let expanded = Hkdf::<Sha256>::new(Some(salt), &self.0).expand(what.as_bytes(), &mut out);
        debug_assert!(expanded.is_ok(), "HKDF gives up to 8160 bytes");
        out
    }

    fn cipher(&self, salt: &[u8], what: &str) -> ChaCha20Poly1305 {
        ChaCha20Poly1305::new(&self.derive::<32>(salt, what).into())
    }
}

/// The keys an agent accepts. It encrypts with the first one, the primary key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyring(Vec<(KeyId, Key)>);

impl Keyring {
    /// Maximum number of keys.
    pub const MAX: usize = 8;

    /// A keyring with one key.
    pub fn new(primary: Key) -> Self {
        Self(alloc::vec![(primary.id(), primary)])
    }

    /// All keys, the primary one first.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &Key> {
        self.0.iter().map(|(_, key)| key)
    }

    /// The primary key's id.
    pub fn primary(&self) -> KeyId {
        self.0.first().map_or(KeyId([0; 4]), |k| k.0)
    }

    /// Whether the primary key is [`Key::none`].
    #[doc(hidden)]
    pub fn sends_plaintext(&self) -> bool {
        self.keys().next().is_some_and(Key::is_none)
    }

    /// Whether one of the keys is [`Key::none`].
    #[doc(hidden)]
    pub fn accepts_plaintext(&self) -> bool {
        self.keys().any(Key::is_none)
    }

    pub(crate) fn get(&self, id: KeyId) -> Option<&Key> {
        self.0.iter().find(|k| k.0 == id).map(|k| &k.1)
    }

    /// Adds a key. Nothing changes if it is there already.
    ///
    /// # Errors
    /// Fails with [`KeyError::Full`] if the keyring already has [`Keyring::MAX`] keys.
    pub fn install(&mut self, key: Key) -> Result<(), KeyError> {
        if self.keys().any(|k| *k == key) {
            return Ok(());
        }
        if self.0.len() >= Self::MAX {
            return Err(KeyError::Full);
        }
        self.0.push((key.id(), key));
        Ok(())
    }

    /// Makes a key of the keyring the primary one.
    ///
    /// # Errors
    /// Fails with [`KeyError::Unknown`] if the key is not in the keyring.
    pub fn use_key(&mut self, key: &Key) -> Result<(), KeyError> {
        let at = self.keys().position(|k| k == key).ok_or(KeyError::Unknown)?;
        self.0[..=at].rotate_right(1);
        Ok(())
    }

    /// Removes a key.
    ///
    /// # Errors
    /// Fails if the key is not in the keyring, or is the primary key.
    pub fn remove(&mut self, key: &Key) -> Result<(), KeyError> {
        let at = self.keys().position(|k| k == key).ok_or(KeyError::Unknown)?;
        if at == 0 {
            return Err(KeyError::Primary);
        }
        self.0.remove(at);
        Ok(())
    }
}

fn nonce(counter: u64) -> [u8; 12] {
    let mut n = [0; 12];
    n[4..].copy_from_slice(&counter.to_le_bytes());
    n
}

fn encrypt(c: &ChaCha20Poly1305, counter: u64, head: &[u8], body: &mut [u8]) -> [u8; TAG_BYTES] {
    let tag = c.encrypt_inout_detached(&nonce(counter).into(), head, InOutBuf::from(body));
    // This fails only for messages of 256 GiB and more.
    debug_assert!(tag.is_ok());
    tag.map_or([0; TAG_BYTES], Into::into)
}

/// Decrypts in place. `false` if it was encrypted with another key or counter, or changed since.
fn decrypt(c: &ChaCha20Poly1305, counter: u64, head: &[u8], body: &mut [u8], tag: &[u8]) -> bool {
    let Ok(tag) = <[u8; TAG_BYTES]>::try_from(tag) else { return false };
    let tag = Tag::from(tag);
    c.decrypt_inout_detached(&nonce(counter).into(), head, InOutBuf::from(body), &tag).is_ok()
}

/// The replay window of one sender: which of its latest counters have been seen.
#[derive(Clone, Debug, Default)]
struct Window {
    /// The highest counter seen. Counters begin at 1.
    highest: u64,
    seen: [u64; WORDS],
}

impl Window {
    fn place(counter: u64) -> (usize, u64) {
        let n = counter % WINDOW;
        ((n / 64) as usize, 1 << (n % 64))
    }

    /// Whether the counter was not seen and is not too old to tell.
    fn is_new(&self, counter: u64) -> bool {
        let (word, bit) = Self::place(counter);
        counter > self.highest
            || counter != 0 && self.highest - counter < WINDOW && self.seen[word] & bit == 0
    }

    fn mark(&mut self, counter: u64) {
        if counter > self.highest {
            let steps = (counter - self.highest).min(WINDOW);
            for n in 1..=steps {
                let (word, bit) = Self::place(self.highest.wrapping_add(n));
                self.seen[word] &= !bit;
            }
            self.highest = counter;
        }
        let (word, bit) = Self::place(counter);
        self.seen[word] |= bit;
    }
}

/// A sender that has proven that it knows a key.
#[derive(Debug)]
struct Peer {
    key: KeyId,
    /// The cipher derived for this sender. `None` after its key was removed from the keyring.
    cipher: Option<ChaCha20Poly1305>,
    window: Window,
    /// When the sender's last datagram arrived, and from which address.
    heard: (Instant, SocketAddr),
}

/// Why a datagram cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecryptError {
    /// The datagram was encrypted with an unknown key, or changed on the way.
    Key,
    /// The datagram was received before, or is older than the replay window.
    Replay,
}

/// Encrypts and decrypts a node's datagrams.
pub struct Encryptor {
    ring: Keyring,
    boot: Salt,
    /// Earlier values of `boot`, the salt that identifies this sender, so that replays of its own
    /// datagrams are still recognized after an [`Encryptor::restart`].
    earlier: Vec<Salt>,
    counter: u64,
    cipher: ChaCha20Poly1305,
    peers: BTreeMap<Salt, Peer>,
    /// For each sender that was evicted from `peers`: its highest counter, and when it was last
    /// heard.
    quiet: BTreeMap<Salt, (u64, Instant)>,
    peers_max: usize,
    /// Arrival time and source address of the datagram that is decrypted next.
    arrival: (Instant, SocketAddr),
}

impl fmt::Debug for Encryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encryptor").field("ring", &self.ring).finish_non_exhaustive()
    }
}

fn datagram_cipher(key: &Key, boot: &Salt) -> ChaCha20Poly1305 {
    key.cipher(boot, "quorate 1 datagram")
}

/// Returns key ID, boot ID and counter from the end of the first `head` bytes of a datagram, and
/// takes its authentication tag.
fn split_datagram(head: usize, bytes: &mut Vec<u8>) -> Option<(KeyId, Salt, u64, Vec<u8>)> {
    let rest = bytes.get(head.checked_sub(ENCRYPTION_HEAD_BYTES)?..head)?;
    let (&id, rest) = rest.split_first_chunk::<4>()?;
    let (&boot, rest) = rest.split_first_chunk::<SALT_BYTES>()?;
    let counter = u64::from_le_bytes(*rest.first_chunk()?);
    let end = bytes.len().checked_sub(TAG_BYTES).filter(|end| *end >= head)?;
    Some((KeyId(id), boot, counter, bytes.split_off(end)))
}

impl Encryptor {
    /// Creates an encryptor. The boot ID `boot` must be random, or nonces would repeat. Counters
    /// are remembered for at most `peers_max` senders.
    pub fn new(ring: Keyring, boot: Salt, peers_max: usize) -> Self {
        let cipher = ring.keys().next().map(|k| datagram_cipher(k, &boot));
        // The fallback key is never used, because a keyring is never empty.
        let cipher = cipher.unwrap_or_else(|| ChaCha20Poly1305::new(&[0; 32].into()));
        let arrival = (Instant::ZERO, SocketAddr::from(([0; 4], 0)));
        let earlier = Vec::new();
        let peers = BTreeMap::new();
        Self {
            ring,
            boot,
            earlier,
            counter: 0,
            cipher,
            peers,
            quiet: BTreeMap::new(),
            peers_max,
            arrival,
        }
    }

    /// Switches to the boot ID `boot`, and thereby to a new derived key for outgoing datagrams.
    /// `boot` must be random.
    pub fn restart(&mut self, boot: Salt) {
        self.earlier.truncate(MAX_OLD_BOOT_IDS - 1);
        self.earlier.insert(0, core::mem::replace(&mut self.boot, boot));
        self.counter = 0;
        self.set_ring(self.ring.clone());
    }

    /// The keyring.
    pub const fn ring(&self) -> &Keyring {
        &self.ring
    }

    /// Replaces the keyring.
    pub fn set_ring(&mut self, ring: Keyring) {
        if let Some(key) = ring.keys().next() {
            self.cipher = datagram_cipher(key, &self.boot);
        }
        // Drop the ciphers that were derived from a removed key. The replay windows stay, because a
        // sender's counter continues under its next key.
        for p in self.peers.values_mut().filter(|p| ring.get(p.key).is_none()) {
            p.cipher = None;
        }
        self.ring = ring;
    }

    /// Forgets all replay windows, as a restart does. Whoever has a gossip key can use up the
    /// counters of another sender, and that must end when the key is removed.
    pub(crate) fn forget_senders(&mut self) {
        self.peers.clear();
        self.quiet.clear();
    }

    /// Sets the arrival time and the source address of the datagram that is decrypted next.
    pub(crate) const fn set_arrival(&mut self, now: Instant, from: SocketAddr) {
        self.arrival = (now, from);
    }

    /// The address of a sender that used this key for its last datagram, less than `lately` ago.
    pub(crate) fn user_of(&self, key: KeyId, now: Instant, lately: Duration) -> Option<SocketAddr> {
        let uses = |p: &&Peer| p.key == key && now.since(p.heard.0) < lately;
        self.peers.values().find(uses).map(|p| p.heard.1)
    }

    /// Whether the sender at this address encrypts with a key other than this node's primary key.
    pub(crate) fn uses_other_key(&self, addr: SocketAddr) -> bool {
        let sender = self.peers.values().filter(|p| p.heard.1 == addr).max_by_key(|p| p.heard.0);
        sender.is_some_and(|p| p.key != self.ring.primary())
    }

    /// Appends key ID, boot ID and counter.
    pub(super) fn begin(&mut self, out: &mut Vec<u8>) {
        // The counter cannot saturate and repeat a nonce, because no process sends 2^64 datagrams.
        self.counter = self.counter.saturating_add(1);
        out.extend_from_slice(&self.ring.primary().0);
        out.extend_from_slice(&self.boot);
        out.extend_from_slice(&self.counter.to_le_bytes());
    }

    /// Encrypts everything after the first `head` bytes and appends the authentication tag.
    pub(super) fn finish(&self, head: usize, out: &mut Vec<u8>) {
        let (front, body) = out.split_at_mut(head);
        let tag = encrypt(&self.cipher, self.counter, front, body);
        out.extend_from_slice(&tag);
    }

    /// Decrypts everything after the first `head` bytes in place and removes the tag.
    ///
    /// A sender is identified by its boot ID, the random salt in the header. It may be known with
    /// this key, known with another key during a rotation, evicted with only its highest counter
    /// left in `quiet`, or new. In all cases, state changes only after the tag is verified, and no
    /// counter of a remembered sender is accepted twice.
    pub(super) fn open(&mut self, head: usize, bytes: &mut Vec<u8>) -> Result<(), DecryptError> {
        let (id, boot, counter, tag) = split_datagram(head, bytes).ok_or(DecryptError::Key)?;
        let known = self.peers.get(&boot).filter(|p| p.key == id);
        let is_own = boot == self.boot || self.earlier.contains(&boot);
        if known.is_some_and(|p| !p.window.is_new(counter)) || is_own {
            return Err(DecryptError::Replay);
        }
        let (front, body) = bytes.split_at_mut(head);
        let fresh = match known.and_then(|p| p.cipher.as_ref()) {
            Some(cipher) if decrypt(cipher, counter, front, body, &tag) => None,
            Some(_) => return Err(DecryptError::Key),
            None => {
                let key = self.ring.get(id).ok_or(DecryptError::Key)?;
                let cipher = datagram_cipher(key, &boot);
                if !decrypt(&cipher, counter, front, body, &tag) {
                    return Err(DecryptError::Key);
                }
                Some(cipher)
            }
        };
        if let (Some(cipher), Some(p)) = (&fresh, self.peers.get_mut(&boot)) {
            // A known sender uses another key. Its counter continues, so its replay window still
            // applies.
            if !p.window.is_new(counter) {
                return Err(DecryptError::Replay);
            }
            // Record the key only for the sender's newest datagram, because a delayed one may still
            // use its previous key.
            if counter > p.window.highest {
                p.key = id;
                p.cipher = Some(cipher.clone());
            }
        } else if let Some(cipher) = fresh {
            let highest = self.quiet.get(&boot).map_or(0, |(highest, _)| *highest);
            if counter <= highest {
                return Err(DecryptError::Replay);
            }
            self.quiet.remove(&boot);
            self.make_room();
            let cipher = Some(cipher);
            let window = Window { highest, seen: [u64::MAX; WORDS] };
            self.peers.insert(boot, Peer { key: id, cipher, window, heard: self.arrival });
        }
        if let Some(p) = self.peers.get_mut(&boot) {
            p.window.mark(counter);
            p.heard = self.arrival;
        }
        Ok(())
    }

    fn make_room(&mut self) {
        if self.peers.len() < self.peers_max.min(MAX_ACTIVE_PEERS) {
            return;
        }
        for (boot, p) in take_oldest(&mut self.peers, |p| p.heard.0) {
            self.quiet.insert(boot, (p.window.highest, p.heard.0));
        }
        while self.quiet.len() > self.peers_max.saturating_sub(self.peers.len() + 1) {
            take_oldest(&mut self.quiet, |(_, heard)| *heard);
        }
    }
}

/// Removes and returns the least recently heard senders, 1/16 of all. Evicting in batches avoids
/// sorting for each new sender.
fn take_oldest<T>(all: &mut BTreeMap<Salt, T>, heard: fn(&T) -> Instant) -> Vec<(Salt, T)> {
    let mut order: Vec<_> = all.iter().map(|(boot, sender)| (heard(sender), *boot)).collect();
    order.sort_unstable();
    order.truncate(order.len().div_ceil(16));
    order.iter().filter_map(|(_, boot)| all.remove_entry(boot)).collect()
}

/// Decrypts a datagram without replay protection, for traces.
pub(super) fn peek(ring: &Keyring, head: usize, bytes: &mut Vec<u8>) -> bool {
    let Some((id, boot, counter, tag)) = split_datagram(head, bytes) else { return false };
    let Some(key) = ring.get(id) else { return false };
    let (front, body) = bytes.split_at_mut(head);
    decrypt(&datagram_cipher(key, &boot), counter, front, body, &tag)
}

/// One direction of an encrypted stream.
pub struct StreamCipher {
    cipher: ChaCha20Poly1305,
    counter: u64,
}

impl fmt::Debug for StreamCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamCipher").field("counter", &self.counter).finish_non_exhaustive()
    }
}

impl StreamCipher {
    /// The ciphers of both directions: the opener's, then the acceptor's. The salts are those in
    /// the stream's heads.
    pub fn pair(key: &Key, opener: &Salt, acceptor: &Salt) -> (Self, Self) {
        let mut salt = [0; 2 * SALT_BYTES];
        salt[..SALT_BYTES].copy_from_slice(opener);
        salt[SALT_BYTES..].copy_from_slice(acceptor);
        let cipher = |what| Self { cipher: key.cipher(&salt, what), counter: 0 };
        (cipher("quorate 1 stream opener"), cipher("quorate 1 stream acceptor"))
    }

    /// Encrypts the next frame's body in place and returns its authentication tag.
    pub fn encrypt(&mut self, head: &[u8], body: &mut [u8]) -> [u8; TAG_BYTES] {
        self.counter += 1;
        encrypt(&self.cipher, self.counter, head, body)
    }

    /// Decrypts the next frame's body in place.
    pub fn decrypt(&mut self, head: &[u8], body: &mut [u8], tag: &[u8]) -> bool {
        self.counter += 1;
        decrypt(&self.cipher, self.counter, head, body, tag)
    }
}

#[cfg(test)]
mod tests;
