//! Checksums of text files, in a form that older versions and other programs skip: the last field
//! of a JSON object, or a line after the last block of a PEM file.
//!
//! The checksum covers all bytes before it. A file without one is from an older version. If damage
//! makes a checksum unrecognizable, the content before it is intact.

use std::{
    hash::Hasher as _,
    io::{self, Read, Write},
};

use quorate_host::fs::File;
use serde::Serialize;
use siphasher::sip::SipHasher24;

/// The number of hexadecimal digits in a checksum.
const DIGITS: usize = 16;

/// The syntax of a checksum at the end of a file: the text before and after its digits.
#[derive(Clone, Copy, Debug)]
pub struct Checksum(&'static str, &'static str);

/// The checksum does not fit the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is damaged or was edited: the checksum is wrong")]
pub struct Damaged;

impl Checksum {
    /// A checksum written as the last field of a JSON object.
    pub const JSON: Self = Self("\"checksum\":\"", "\"}");
    /// A checksum written as a final comment line, as in PEM files.
    pub const LINE: Self = Self("# checksum ", "\n");

    const fn len(self) -> usize {
        self.0.len() + DIGITS + self.1.len()
    }

    fn trailer(self, sum: u64) -> String {
        format!("{}{sum:016x}{}", self.0, self.1)
    }

    /// The checksum of a text, to be appended to it.
    pub fn of(self, content: &[u8]) -> String {
        self.trailer(SipHasher24::new().hash(content))
    }

    fn is_trailer(self, end: &[u8]) -> bool {
        end.starts_with(self.0.as_bytes()) && end.ends_with(self.1.as_bytes())
    }

    /// Verifies the checksum and returns the content before it, or `None` if there is no checksum.
    pub fn verify(self, bytes: &[u8]) -> Result<Option<&[u8]>, Damaged> {
        let (content, end) = bytes.split_at(bytes.len().saturating_sub(self.len()));
        match self.is_trailer(end) {
            true if end == self.of(content).as_bytes() => Ok(Some(content)),
            true => Err(Damaged),
            false => Ok(None),
        }
    }

    /// Like [`Self::verify`], without loading the file into memory. Returns whether the file has a
    /// checksum.
    pub fn verify_file(self, file: &File) -> io::Result<bool> {
        let Some(length) = file.metadata()?.len.checked_sub(self.len() as u64) else {
            return Ok(false);
        };
        let mut end = vec![0; self.len()];
        file.read_exact_at(&mut end, length)?;
        if !self.is_trailer(&end) {
            return Ok(false);
        }
        let mut hashed = Hashed { out: io::sink(), hasher: SipHasher24::new() };
        io::copy(&mut file.take(length), &mut hashed)?;
        let is_intact = end == self.trailer(hashed.hasher.finish()).as_bytes();
        if is_intact { Ok(true) } else { Err(io::Error::other(Damaged)) }
    }
}

struct Hashed<W> {
    out: W,
    hasher: SipHasher24,
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.out.write(bytes)?;
        self.hasher.write(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// A JSON formatter that leaves the outermost object open, so that the checksum can be appended as
/// its last field.
#[derive(Default)]
struct OpenEnded {
    depth: usize,
    has_fields: bool,
}

impl serde_json::ser::Formatter for OpenEnded {
    fn begin_object<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.depth += 1;
        out.write_all(b"{")
    }

    fn end_object_value<W: ?Sized + Write>(&mut self, _: &mut W) -> io::Result<()> {
        self.has_fields = true;
        Ok(())
    }

    fn end_object<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.depth -= 1;
        match self.depth {
            0 if self.has_fields => out.write_all(b","),
            0 => Ok(()),
            _ => out.write_all(b"}"),
        }
    }
}

/// Writes a structure as a JSON object with [`Checksum::JSON`].
pub fn write_json(out: impl Write, value: &impl Serialize) -> io::Result<()> {
    let mut hashed = Hashed { out, hasher: SipHasher24::new() };
    let mut json = serde_json::Serializer::with_formatter(&mut hashed, OpenEnded::default());
    value.serialize(&mut json)?;
    hashed.out.write_all(Checksum::JSON.trailer(hashed.hasher.finish()).as_bytes())
}

/// Like [`write_json`], but returns the bytes.
pub fn to_json(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    write_json(&mut bytes, value).map(|()| bytes)
}

/// Reads what [`write_json`] or an older version has written.
pub fn from_json<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    Checksum::JSON.verify(bytes).map_err(io::Error::other)?;
    Ok(serde_json::from_slice(bytes)?)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::{Value, json};

    use super::*;

    /// A file's content as an older version declares it, without a checksum field.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Rules {
        rules: Value,
    }

    #[test]
    fn no_flipped_bit_and_no_cut_changes_what_is_read() {
        let rules = Rules { rules: json!({"web": {"allows": false}, "db": {}}) };
        let bytes = to_json(&rules).unwrap();
        assert_eq!(serde_json::from_slice::<Rules>(&bytes).unwrap(), rules);
        let file = tempfile::NamedTempFile::new().unwrap();
        for bit in 0..8 * bytes.len() {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(from_json::<Rules>(&damaged).ok().is_none_or(|read| read == rules), "{bit}");
            assert!(from_json::<Rules>(&bytes[..bit / 8]).is_err());
            std::fs::write(&file, &damaged).unwrap();
            let streamed = Checksum::JSON.verify_file(&File::open(&file).unwrap());
            assert_eq!(streamed.ok(), Checksum::JSON.verify(&damaged).ok().map(|c| c.is_some()));
        }
    }

    #[test]
    fn files_with_and_without_a_checksum_are_read() {
        assert_eq!(from_json::<Rules>(br#"{"rules":1}"#).unwrap().rules, 1);
        // Pins the checksum algorithm, because later versions must still accept these bytes.
        let empty = to_json(&json!({})).unwrap();
        assert_eq!(String::from_utf8_lossy(&empty), r#"{"checksum":"1feff59016264407"}"#);
        let text = format!("pem\n{}", Checksum::LINE.of(b"pem\n"));
        assert_eq!(Checksum::LINE.verify(text.as_bytes()), Ok(Some(&b"pem\n"[..])));
        assert_eq!(Checksum::LINE.verify(&text.as_bytes()[1..]), Err(Damaged));
        assert_eq!(Checksum::LINE.verify(b"pem\n"), Ok(None));
    }
}
