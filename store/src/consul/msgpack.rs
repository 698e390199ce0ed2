//! MessagePack as Consul writes it: strings can be any bytes, and times have Go's binary format.
//! A value has a memory limit, because one byte of input can take a hundred when it is decoded.

use std::io::{self, Read};

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

const MAX_RECORD_BYTES: u64 = 128 << 20;
/// The overhead that each decoded value counts towards [`MAX_RECORD_BYTES`], besides its content.
const VALUE_BYTES: u64 = 96;
const MAX_DEPTH: usize = 64;
/// Seconds from the year 1 to 1970.
const UNIX_EPOCH_SECONDS: i64 = 62_135_596_800;
const TIMES: [&str; 8] = [
    "CreateTime",
    "ExpirationTime",
    "CreatedAt",
    "UpdatedAt",
    "LegacyCreateTime",
    "LegacyUpdateTime",
    "NotBefore",
    "RotatedOutAt",
];
/// The field that the JSON of a record gets for the time zone of its `ExpirationTime`.
pub(crate) const EXPIRATION_ZONE: &str = "ExpirationZone";

#[derive(Debug)]
pub(super) enum Packed {
    /// Nil, a boolean or a number.
    Scalar(Value),
    Bytes(Vec<u8>),
    Extension(u8, Vec<u8>),
    List(Vec<Self>),
    Map(Vec<(String, Self)>),
}

/// Decodes one value, and returns it with an estimate of its memory in bytes.
pub(super) fn read(input: &mut impl Read) -> io::Result<(Packed, u64)> {
    let mut decoder = Decoder { input, used: 0 };
    Ok((decoder.value(0)?, decoder.used))
}

struct Decoder<R> {
    input: R,
    used: u64,
}

impl<R: Read> Decoder<R> {
    fn spend(&mut self, bytes: u64) -> io::Result<()> {
        self.used += bytes;
        let exceeded = || format!("it needs more than {} MiB", MAX_RECORD_BYTES >> 20);
        if self.used > MAX_RECORD_BYTES { Err(io::Error::other(exceeded())) } else { Ok(()) }
    }

    /// Reads a big-endian number of `1 << exponent` bytes.
    fn number(&mut self, exponent: u8) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.input.read_exact(&mut bytes[8 - (1 << exponent)..])?;
        Ok(u64::from_be_bytes(bytes))
    }

    fn bytes(&mut self, length: u64) -> io::Result<Vec<u8>> {
        self.spend(length)?;
        let mut bytes = Vec::with_capacity(length.min(1 << 20) as usize);
        self.input.by_ref().take(length).read_to_end(&mut bytes)?;
        if bytes.len() as u64 != length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(bytes)
    }

    fn value(&mut self, depth: usize) -> io::Result<Packed> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other(format!("it has more than {MAX_DEPTH} levels")));
        }
        self.spend(VALUE_BYTES)?;
        let marker = self.number(0)? as u8;
        let length = match marker {
            0x80..=0x9f => u64::from(marker & 15),
            0xa0..=0xbf => u64::from(marker & 31),
            0xc4..=0xc9 => self.number((marker - 0xc4) % 3)?,
            0xd4..=0xd8 => 1 << (marker - 0xd4),
            0xd9..=0xdb => self.number(marker - 0xd9)?,
            0xdc..=0xdf => self.number(1 + marker % 2)?,
            _ => return self.scalar(marker).map(Packed::Scalar),
        };
        let items = 0..length;
        Ok(match marker {
            0x80..=0x8f | 0xde | 0xdf => {
                Packed::Map(items.map(|_| self.field(depth + 1)).collect::<Result<_, _>>()?)
            }
            0x90..=0x9f | 0xdc | 0xdd => {
                Packed::List(items.map(|_| self.value(depth + 1)).collect::<Result<_, _>>()?)
            }
            0xc7..=0xc9 | 0xd4..=0xd8 => {
                Packed::Extension(self.number(0)? as u8, self.bytes(length)?)
            }
            _ => Packed::Bytes(self.bytes(length)?),
        })
    }

    /// Reads an entry of a map. A key that is not a string becomes empty, which is harmless because
    /// such keys occur only in records that the import skips.
    fn field(&mut self, depth: usize) -> io::Result<(String, Packed)> {
        let name = self.value(depth)?.into_bytes().unwrap_or_default();
        Ok((lossy(name), self.value(depth)?))
    }

    fn scalar(&mut self, marker: u8) -> io::Result<Value> {
        Ok(match marker {
            0xc0 => Value::Null,
            0xc1 => return Err(io::Error::other("it is no MessagePack")),
            0xc2 | 0xc3 => (marker == 0xc3).into(),
            0xca => f32::from_bits(self.number(2)? as u32).into(),
            0xcb => float(f64::from_bits(self.number(3)?)),
            0xcc..=0xcf => self.number(marker - 0xcc)?.into(),
            0xd0..=0xd3 => {
                let unused_bits = 64 - (8 << (marker - 0xd0));
                ((self.number(marker - 0xd0)? << unused_bits).cast_signed() >> unused_bits).into()
            }
            _ => marker.cast_signed().into(),
        })
    }
}

/// Converts a float to JSON, as an integer if it is whole. Go stores all JSON numbers as floats,
/// and prints whole ones without a fraction.
fn float(number: f64) -> Value {
    let value = Value::from(number);
    value.as_number().and_then(crate::text::reader::whole).map_or(value, Value::from)
}

fn lossy(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned())
}

impl Packed {
    /// The bytes of a string. Nil counts as an empty string, because Go may encode one that way.
    pub(super) fn into_bytes(self) -> Option<Vec<u8>> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            Self::Scalar(Value::Null) => Some(Vec::new()),
            _ => None,
        }
    }

    pub(super) fn take(&mut self, name: &str) -> Option<Self> {
        let Self::Map(fields) = self else { return None };
        let at = fields.iter().position(|(known, _)| known == name)?;
        Some(fields.swap_remove(at).1)
    }

    /// Decodes the MessagePack inside a byte string, because Consul encodes some records twice.
    /// Other values are returned as they are.
    pub(super) fn unwrapped(self) -> io::Result<Self> {
        if let Self::Bytes(bytes) = &self { Ok(read(&mut &bytes[..])?.0) } else { Ok(self) }
    }

    /// Converts the value to JSON, without fields that are nil. Times become milliseconds since
    /// 1970.
    pub(super) fn json(self) -> Value {
        match self {
            Self::Scalar(value) => value,
            Self::Bytes(bytes) | Self::Extension(_, bytes) => lossy(bytes).into(),
            Self::List(items) => items.into_iter().map(Self::json).collect(),
            Self::Map(fields) => {
                let end = fields.iter().find(|(name, _)| name == "ExpirationTime");
                let zone = (EXPIRATION_ZONE.to_owned(), end.and_then(|(_, end)| end.zone()).into());
                let all = fields.into_iter().map(|(name, value)| {
                    let time = if TIMES.contains(&&*name) { value.time() } else { None };
                    (name, time.unwrap_or_else(|| value.json()))
                });
                let all = all.chain([zone]);
                all.filter(|(_, value)| !value.is_null()).collect::<Map<_, _>>().into()
            }
        }
    }

    /// The zone of a time in Go's binary format, in minutes east of UTC. `None` for UTC, which Go
    /// writes as -1.
    fn zone(&self) -> Option<i16> {
        // A user's `Meta` can have a text with the name of a time.
        self.time()?;
        let Self::Bytes(bytes) = self else { return None };
        let minutes = i16::from_be_bytes(bytes.get(13..15)?.try_into().ok()?);
        (!matches!(minutes, -1 | 0)).then_some(minutes)
    }

    /// The value as milliseconds since 1970, or null for Go's zero time. `None` if it is not a
    /// time.
    fn time(&self) -> Option<Value> {
        let number = |bytes: &[u8]| bytes.iter().fold(0, |n, byte| n << 8 | u64::from(*byte));
        let (seconds, nanoseconds) = match self {
            Self::Bytes(b) if matches!((b.first(), b.len()), (Some(1), 15) | (Some(2), 16)) => (
                number(&b[1..9]).cast_signed().saturating_sub(UNIX_EPOCH_SECONDS),
                number(&b[9..13]),
            ),
            Self::Extension(0xff, b) if b.len() == 12 => {
                (number(&b[4..]).cast_signed(), number(&b[..4]))
            }
            Self::Extension(0xff, b) if matches!(b.len(), 4 | 8) => {
                ((number(b) & ((1 << 34) - 1)).cast_signed(), number(b) >> 34)
            }
            _ => return None,
        };
        let milliseconds =
            seconds.clamp(0, 1 << 40).cast_unsigned() * 1000 + nanoseconds / 1_000_000;
        let is_zero_time = seconds == -UNIX_EPOCH_SECONDS;
        Some(if is_zero_time { Value::Null } else { milliseconds.into() })
    }
}

/// The string in a field of a record. Empty if the field is missing or has another type.
pub(super) fn text<'a>(record: &'a Value, name: &str) -> &'a str {
    record[name].as_str().unwrap_or_default()
}

/// The value of a field, or the default if it is missing. A wrong type is an error, because
/// ignoring the field could grant more than Consul did.
pub(super) fn field<T: DeserializeOwned + Default>(record: &Value, name: &str) -> io::Result<T> {
    let value = record.get(name).map_or_else(|| Ok(T::default()), T::deserialize);
    value.map_err(|_| io::Error::other(format!("the field {name} has an unknown format")))
}

/// The namespace, partition or peer of a record, unless it is the default one.
pub(super) fn tenant(record: &Value) -> Option<String> {
    let of = |record: &Value| {
        let mut names = ["Partition", "Namespace", "PeerName"].into_iter();
        let name = names.find(|name| {
            !matches!((*name, text(record, name)), (_, "") | ("Partition" | "Namespace", "default"))
        })?;
        Some(format!("{name} {:?}", text(record, name)))
    };
    of(record).or_else(|| of(&record["EnterpriseMeta"]))
}

/// Removes Consul's tenancy and bookkeeping fields from a record, so that it can be parsed like the
/// body of an API request.
pub(super) fn strip(record: &mut Value) {
    let internal =
        ["Namespace", "Partition", "EnterpriseMeta", "Hash", "CreateIndex", "ModifyIndex"];
    if let Some(fields) = record.as_object_mut() {
        fields.retain(|name, _| !internal.contains(&&**name));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_expiration_time_keeps_its_zone() {
        let record = |zone: i16| {
            let seconds = (UNIX_EPOCH_SECONDS + 7).to_be_bytes();
            let time = [&[1][..], &seconds, &[0; 4], &zone.to_be_bytes()].concat();
            Packed::Map(vec![("ExpirationTime".into(), Packed::Bytes(time))]).json()
        };
        assert_eq!(record(-210), json!({ "ExpirationTime": 7000, EXPIRATION_ZONE: -210 }));
        assert_eq!(record(-1), json!({ "ExpirationTime": 7000 }));

        let text = "2027-01-01T00:00:00Z";
        let meta = Packed::Map(vec![("ExpirationTime".into(), Packed::Bytes(text.into()))]);
        assert_eq!(meta.json(), json!({ "ExpirationTime": text }));
    }
}
