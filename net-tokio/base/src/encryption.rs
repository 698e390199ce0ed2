//! Encrypts snapshot files in the format of [age](https://age-encryption.org/v1), and decrypts
//! them. As there, a recipient is a public key, and an identity is a private key.
//!
//! No error quotes a key, because people paste private keys where public ones belong.

// The crate prefers post-quantum keys, but `age-keygen` makes X25519 keys unless it is told
// otherwise, and its versions before 1.3 know no others.
#![expect(deprecated)]

use std::{
    fmt,
    io::{self, BufReader, Cursor, Read, Write},
};

use age::{
    DecryptError, Decryptor, Encryptor, IdentityFile, pq,
    stream::{StreamReader, StreamWriter},
    x25519,
};

use crate::text;

/// The header of `GET /v1/snapshot` that has the server's `snapshots.recipients`, separated by
/// commas. The body is not encrypted: that is the job of `quorate snapshot save`.
pub const RECIPIENTS_HEADER: &str = "x-quorate-snapshot-recipients";
/// All recipients must fit into [`RECIPIENTS_HEADER`], and a post-quantum one has 2 KB.
const MAX_RECIPIENTS: usize = 16;
/// The first bytes of an encrypted file.
const MAGIC: &str = "age-encryption.org/";
/// The first bytes of a file from `age --armor`.
const ARMOR: &str = "-----BEGIN AGE ENC";
const DAMAGED: &str = "the encrypted file is damaged or truncated";

#[derive(Clone, Debug, PartialEq, Eq)]
enum Recipient {
    Classic(x25519::Recipient),
    PostQuantum(Box<pq::Recipient>),
}

impl Recipient {
    fn parse(text: &str) -> Option<Self> {
        if let Ok(key) = text.parse() {
            return Some(Self::Classic(key));
        }
        text.parse().ok().map(|key| Self::PostQuantum(Box::new(key)))
    }

    fn key(&self) -> &dyn age::Recipient {
        match self {
            Self::Classic(key) => key,
            Self::PostQuantum(key) => &**key,
        }
    }

    const fn is_post_quantum(&self) -> bool {
        matches!(self, Self::PostQuantum(_))
    }
}

/// The public keys to which snapshots are encrypted. Without any, snapshots are not encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recipients(Vec<Recipient>);

/// Why a list of recipients cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("key {number} is not valid; use {expected}")]
pub struct RecipientError {
    /// The place of the key in the list, from 1.
    pub number: usize,
    /// What would be valid.
    pub expected: &'static str,
}

impl Recipients {
    /// Parses public keys such as `age1...`.
    ///
    /// # Errors
    /// Fails if a key is invalid, or cannot be used together with those before it.
    pub fn parse(keys: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, RecipientError> {
        let mut all = Vec::<Recipient>::new();
        for (text, number) in keys.into_iter().zip(1..) {
            let text = text.as_ref().trim();
            let refuse = |expected| Err(RecipientError { number, expected });
            if text.starts_with("AGE-SECRET-KEY-") {
                return refuse("the public key, which 'age-keygen -y' prints, not the private one");
            }
            let Some(key) = Recipient::parse(text) else {
                return refuse("a public key from age-keygen, which begins with age1");
            };
            if all.first().is_some_and(|first| first.is_post_quantum() != key.is_post_quantum()) {
                return refuse("either only post-quantum keys (age1pq1...) or none of them");
            }
            if number > MAX_RECIPIENTS {
                return refuse("at most 16 keys");
            }
            all.push(key);
        }
        Ok(Self(all))
    }

    /// Whether there is no recipient.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a new recipient, and returns its identity. With that, a writer can read its own file
    /// back, although it has none of the operator's private keys. Adds nothing to an empty list.
    pub fn with_temporary_key(&self) -> (Self, Identities) {
        let Some(first) = self.0.first() else { return Default::default() };
        let mut all = self.0.clone();
        let identity: Identity = if first.is_post_quantum() {
            let identity = pq::Identity::generate();
            all.push(Recipient::PostQuantum(Box::new(identity.to_public())));
            Box::new(identity)
        } else {
            let identity = x25519::Identity::generate();
            all.push(Recipient::Classic(identity.to_public()));
            Box::new(identity)
        };
        (Self(all), Identities(vec![identity]))
    }

    /// Begins a snapshot file in `out`.
    ///
    /// # Errors
    /// Fails if the header cannot be written.
    pub fn writer<W: Write>(&self, out: W) -> io::Result<Writer<W>> {
        if self.is_empty() {
            return Ok(Writer::Plain(out));
        }
        let encryptor = Encryptor::with_recipients(self.0.iter().map(Recipient::key));
        Ok(Writer::Encrypted(encryptor.map_err(io::Error::other)?.wrap_output(out)?))
    }
}

/// The keys, separated by commas.
impl fmt::Display for Recipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.0.iter().map(|recipient| match recipient {
            Recipient::Classic(key) => key.to_string(),
            Recipient::PostQuantum(key) => key.to_string(),
        });
        f.write_str(&Vec::from_iter(keys).join(","))
    }
}

/// Writes a snapshot file, which is complete only after [`Writer::finish`].
pub enum Writer<W> {
    /// There are no recipients.
    Plain(W),
    /// There are recipients.
    Encrypted(StreamWriter<W>),
}

impl<W: Write> Writer<W> {
    /// Writes the end of the file, and returns the output.
    ///
    /// # Errors
    /// Fails if the output does.
    pub fn finish(self) -> io::Result<W> {
        match self {
            Self::Plain(out) => Ok(out),
            Self::Encrypted(stream) => stream.finish(),
        }
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(out) => out.write(bytes),
            Self::Encrypted(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(out) => out.flush(),
            Self::Encrypted(stream) => stream.flush(),
        }
    }
}

type Identity = Box<dyn age::Identity + Send + Sync>;

/// The private keys with which snapshots are decrypted.
#[derive(Default)]
pub struct Identities(Vec<Identity>);

/// Why a file has no usable private keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The file is itself encrypted, usually with a passphrase.
    #[error("it is itself encrypted; pipe it from 'age --decrypt' to -identity=/dev/stdin")]
    Encrypted,
    /// The line with this number has a recipient.
    #[error("line {0} has a public key; name the file from age-keygen, which has the private one")]
    PublicKey(usize),
    /// The line with this number has anything else.
    #[error(
        "line {0} is not a private key from age-keygen (AGE-SECRET-KEY-...); for an SSH key or a \
         plugin, pipe the snapshot from 'age --decrypt' instead"
    )]
    Line(usize),
    /// The file has only comments, or is not text.
    #[error("it has no private key; name the file that age-keygen has written")]
    NoKey,
}

/// Why an encrypted snapshot cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// There is no identity.
    #[error("it is encrypted; name the file with its private key in -identity")]
    NoIdentity,
    /// No identity belongs to a recipient of the file. Damage to the recipient looks the same.
    #[error(
        "no key in -identity opens it: it was encrypted to another key, or its header is damaged"
    )]
    WrongIdentity,
    /// The file uses a feature of age that quorate lacks.
    #[error("it is encrypted with {0}; decrypt it with 'age --decrypt'")]
    Unsupported(&'static str),
    /// The header is incomplete or was changed.
    #[error("{DAMAGED}")]
    Damaged,
    /// The file cannot be read.
    #[error(transparent)]
    Io(io::Error),
}

impl From<DecryptError> for OpenError {
    fn from(error: DecryptError) -> Self {
        match error {
            DecryptError::NoMatchingKeys => Self::WrongIdentity,
            DecryptError::Io(e) if !is_damage(&e) => Self::Io(e),
            _ => Self::Damaged,
        }
    }
}

fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

impl Identities {
    /// Parses a file from `age-keygen`, or several such files in one.
    ///
    /// # Errors
    /// Fails if a line is neither a private key nor a comment, or if there is no key.
    pub fn parse(file: &[u8]) -> Result<Self, IdentityError> {
        if file.starts_with(MAGIC.as_bytes()) || file.starts_with(ARMOR.as_bytes()) {
            return Err(IdentityError::Encrypted);
        }
        let text = text::decode(file).map_err(|_| IdentityError::NoKey)?;
        let mut all = Vec::new();
        // Keys are often pasted from a password manager, so spaces around them do not count.
        for (line, number) in text.lines().map(str::trim).zip(1..) {
            if line.starts_with("age1") {
                return Err(IdentityError::PublicKey(number));
            }
            let keys = IdentityFile::from_buffer(line.as_bytes()).ok();
            let keys = keys.and_then(|keys| keys.into_identities().ok());
            all.extend(keys.ok_or(IdentityError::Line(number))?);
        }
        if all.is_empty() { Err(IdentityError::NoKey) } else { Ok(Self(all)) }
    }

    /// Opens a snapshot file, which may be encrypted or not. Damage behind the header shows only
    /// when that part is read, but no byte is returned before it is authenticated.
    ///
    /// # Errors
    /// Fails if the file is encrypted, and none of these keys opens it.
    pub fn reader<R: Read>(&self, mut file: R) -> Result<Reader<R>, OpenError> {
        let mut start = Vec::new();
        // A file that cannot be read fails again in the caller, which reports that.
        let _ = file.by_ref().take(MAGIC.len() as u64).read_to_end(&mut start);
        if start.starts_with(ARMOR.as_bytes()) {
            return Err(OpenError::Unsupported("'age --armor'"));
        }
        let is_encrypted = start == MAGIC.as_bytes();
        let file = BufReader::new(Cursor::new(start).chain(file));
        if !is_encrypted {
            return Ok(Reader::Plain(file));
        }
        let decryptor = Decryptor::new_buffered(file)?;
        if decryptor.is_scrypt() {
            return Err(OpenError::Unsupported("a passphrase"));
        }
        if self.0.is_empty() {
            return Err(OpenError::NoIdentity);
        }
        let keys = self.0.iter().map(|key| &**key as &dyn age::Identity);
        Ok(Reader::Decrypted(Box::new(decryptor.decrypt(keys)?)))
    }
}

/// A file whose first bytes were put back after a look at them.
type Peeked<R> = BufReader<io::Chain<Cursor<Vec<u8>>, R>>;

/// Reads the snapshot in a file.
pub enum Reader<R> {
    /// The file is not encrypted.
    Plain(Peeked<R>),
    /// The file is encrypted.
    Decrypted(Box<StreamReader<Peeked<R>>>),
}

impl<R> Reader<R> {
    /// Whether the file is encrypted.
    pub const fn is_encrypted(&self) -> bool {
        matches!(self, Self::Decrypted(_))
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(file) => file.read(out),
            Self::Decrypted(stream) => stream.read(out).map_err(|e| match is_damage(&e) {
                true => io::Error::new(io::ErrorKind::InvalidData, DAMAGED),
                false => e,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    /// A new private key and its public key.
    fn classic_pair() -> (String, String) {
        let key = x25519::Identity::generate();
        (key.to_string().expose_secret().to_owned(), key.to_public().to_string())
    }

    fn post_quantum_pair() -> (String, String) {
        let key = pq::Identity::generate();
        (key.to_string().expose_secret().to_owned(), key.to_public().to_string())
    }

    fn encrypt(recipients: &Recipients, content: &[u8]) -> Vec<u8> {
        let mut writer = recipients.writer(Vec::new()).unwrap();
        writer.write_all(content).unwrap();
        writer.finish().unwrap()
    }

    fn decrypt(identities: &Identities, file: &[u8]) -> Result<Vec<u8>, String> {
        let mut content = Vec::new();
        let mut reader = identities.reader(file).map_err(|e| e.to_string())?;
        reader.read_to_end(&mut content).map_err(|e| e.to_string())?;
        Ok(content)
    }

    #[test]
    fn each_recipient_opens_a_file_and_nobody_else() {
        for pair in [classic_pair, post_quantum_pair] {
            let [ann, bob, stranger] = [pair(), pair(), pair()];
            let recipients = Recipients::parse([&ann.1, &bob.1]).unwrap();
            assert_eq!(Recipients::parse(recipients.to_string().split(',')).unwrap(), recipients);
            let (recipients, temporary) = recipients.with_temporary_key();
            let file = encrypt(&recipients, b"secret");
            let [ann, bob, stranger] =
                [ann, bob, stranger].map(|(key, _)| Identities::parse(key.as_bytes()).unwrap());
            for identities in [ann, bob, temporary] {
                assert_eq!(decrypt(&identities, &file).unwrap(), b"secret");
                assert_eq!(decrypt(&identities, b"plain").unwrap(), b"plain");
            }
            assert!(matches!(stranger.reader(&file[..]), Err(OpenError::WrongIdentity)));
            assert!(matches!(Identities::default().reader(&file[..]), Err(OpenError::NoIdentity)));
        }
    }

    #[test]
    fn a_changed_or_truncated_file_is_refused() {
        let (private, public) = classic_pair();
        let identities = Identities::parse(private.as_bytes()).unwrap();
        let good = encrypt(&Recipients::parse([public]).unwrap(), &vec![7; 2 << 16]);
        // The last place is the boundary between the file's two chunks.
        let places = (MAGIC.len()..400).step_by(7).chain([good.len() - 1, good.len() - 65_552]);
        for place in places {
            let mut changed = good.clone();
            changed[place] ^= 1;
            assert!(decrypt(&identities, &changed).unwrap_err().contains("damaged"), "{place}");
            assert_eq!(decrypt(&identities, &good[..place]).unwrap_err(), DAMAGED, "{place}");
        }
    }

    #[test]
    fn identity_files_may_come_from_any_editor() {
        let [(first, public), (second, _)] = [classic_pair(), post_quantum_pair()];
        let text = format!("\u{feff}# public key: {public}\r\n {first}\t\r\n \r\n{second}");
        let utf16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        for file in [text.as_bytes(), &utf16] {
            assert_eq!(Identities::parse(file).unwrap().0.len(), 2);
        }
        for (text, error) in [
            ("# nothing\n", IdentityError::NoKey),
            (&format!("\n{public}"), IdentityError::PublicKey(2)),
            (&first[..40], IdentityError::Line(1)),
            ("age-encryption.org/v1\n", IdentityError::Encrypted),
        ] {
            assert_eq!(Identities::parse(text.as_bytes()).err(), Some(error));
        }
    }

    #[test]
    fn recipients_that_cannot_be_used_are_named_by_their_place() {
        let [(private, classic), (_, post_quantum)] = [classic_pair(), post_quantum_pair()];
        for (second, hint) in [
            (&*private, "not the private one"),
            (&post_quantum, "only post-quantum"),
            (&classic[..30], "begins with age1"),
            ("", "begins with age1"),
        ] {
            let error = Recipients::parse([&*classic, second]).unwrap_err();
            assert!(error.number == 2 && error.expected.contains(hint), "{error}");
        }
        assert!(Recipients::parse([&classic; MAX_RECIPIENTS + 1]).is_err());
    }
}
