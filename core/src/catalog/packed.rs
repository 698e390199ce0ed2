//! Compresses ("packs") the records of one agent in a large catalog. Instances of a service differ
//! in a few bytes, and so do their checks. So each record is stored as a delta against a template:
//! a similar record that all of them share.

use alloc::{boxed::Box, collections::BTreeMap, sync::Arc, vec::Vec};

use xxhash_rust::xxh3::xxh3_64;

use super::{
    Body, Entry, RecordKey, RecordKind,
    delta::{self, read_number, write_number},
    set::OVERHEAD,
};

/// Maximum size in bytes of a template, the sample record against which others are delta-encoded.
const MAX_TEMPLATE_BYTES: usize = 2048;

/// The ID and body of the record against which similar records are encoded. Each record points to
/// its template, and the inner `Box` makes that a thin pointer of half the size.
type Template = Arc<Box<[u8]>>;

/// The templates for delta encoding, by the hash of a record's kind and first field (the name of a
/// service or check). Records with the same name are probably similar. If they are not, the delta
/// is larger but still correct.
#[derive(Debug, Default)]
pub(super) struct Templates {
    all: BTreeMap<u64, Template>,
    /// Number of templates after the last removal of unused ones. The next removal runs when the
    /// number has doubled.
    used: usize,
    /// For credentials and grants, whose keys and signatures resemble nothing else.
    empty: Template,
}

impl Templates {
    fn of(&mut self, record: RecordRef<'_>) -> Template {
        if record.kind.is_permit() {
            return Arc::clone(&self.empty);
        }
        if self.all.len() > 2 * self.used {
            self.all.retain(|_, template| Arc::strong_count(template) > 1);
            self.used = self.all.len();
        }
        let name = record.body.first().and_then(|len| record.body.get(..=usize::from(*len)));
        let key = xxh3_64(name.unwrap_or_default()) ^ u64::from(record.kind.0);
        let text = record.id.bytes().chain(record.body.iter().copied());
        let new = || Arc::new(text.take(MAX_TEMPLATE_BYTES).collect());
        Arc::clone(self.all.entry(key).or_insert_with(new))
    }
}

/// A record in [`UnpackedRecords`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordRef<'a> {
    /// The record's kind.
    pub kind: RecordKind,
    /// The record's ID.
    pub id: &'a str,
    /// The record's content.
    pub body: &'a [u8],
}

impl<'a> RecordRef<'a> {
    pub(super) fn new(key: &'a RecordKey, body: &'a Body) -> Self {
        Self { kind: key.kind, id: key.id(), body }
    }

    /// The record that an entry writes, or `None` for a removal.
    pub(super) fn written((key, body): &'a Entry) -> Option<Self> {
        Some(Self::new(key, body.as_ref()?))
    }

    /// What records are sorted by.
    pub(super) const fn place(self) -> (RecordKind, &'a str) {
        (self.kind, self.id)
    }

    /// A copy of the record's key.
    pub fn to_key(self) -> RecordKey {
        RecordKey { kind: self.kind, id: self.id.into() }
    }

    /// A copy of the record's content.
    pub fn to_body(self) -> Body {
        Body(self.body.into())
    }
}

/// All records of one owner, delta-compressed to save memory. Clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct PackedRecords(Arc<Deltas>);

#[derive(Debug, Default)]
struct Deltas {
    /// For each record, the sample record against which it is delta-encoded.
    templates: Box<[Template]>,
    /// For each record: kind, length of the ID, and the delta of ID and body.
    bytes: Box<[u8]>,
    /// The uncompressed size of all IDs and bodies.
    text_bytes: usize,
}

impl PackedRecords {
    /// Packs records, which must be sorted by key.
    pub(super) fn new(records: &[RecordRef<'_>], templates: &mut Templates) -> Self {
        Self::default().repack(&UnpackedRecords::default(), records, templates)
    }

    /// Packs `records`, and reuses the deltas of those that have not changed. `old` must be the
    /// result of `self.unpack()`.
    pub(super) fn repack(
        &self,
        old: &UnpackedRecords,
        records: &[RecordRef<'_>],
        templates: &mut Templates,
    ) -> Self {
        debug_assert_eq!(old.deltas.len(), self.len());
        let text_bytes = records.iter().map(|r| r.id.len() + r.body.len()).sum();
        let mut bytes = Vec::with_capacity(text_bytes);
        let mut window = Vec::new();
        let mut known = old.iter().enumerate().peekable();
        let pack = |record: &RecordRef<'_>| {
            while known.next_if(|(_, r)| (r.kind, r.id) < (record.kind, record.id)).is_some() {}
            if let Some((at, _)) = known.next_if(|(_, r)| r == record) {
                let end = old.deltas.get(at + 1).copied().unwrap_or(self.0.bytes.len());
                bytes.extend_from_slice(&self.0.bytes[old.deltas[at]..end]);
                return Arc::clone(&self.0.templates[at]);
            }
            let template = templates.of(*record);
            window.clear();
            for part in [&template[..], record.id.as_bytes(), record.body] {
                window.extend_from_slice(part);
            }
            write_number(record.kind.0.into(), &mut bytes);
            write_number(record.id.len(), &mut bytes);
            if template.is_empty() {
                delta::encode_literally(&window, &mut bytes);
            } else {
                delta::encode(&window, template.len(), &mut bytes);
            }
            template
        };
        let templates = records.iter().map(pack).collect();
        Self(Arc::new(Deltas { templates, bytes: bytes[..].into(), text_bytes }))
    }

    pub(super) fn len(&self) -> usize {
        self.0.templates.len()
    }

    /// The size that counts against the catalog's limit. It is the uncompressed size, so that all
    /// agents compute the same value whether or not they compress the records.
    pub(super) fn bytes(&self) -> usize {
        self.0.text_bytes + OVERHEAD * self.len()
    }

    /// Decodes all records.
    pub fn unpack(&self) -> UnpackedRecords {
        let mut text = Vec::with_capacity(self.0.text_bytes);
        let mut rest = &self.0.bytes[..];
        let mut deltas = Vec::with_capacity(self.len());
        let unpack = |template: &Template| {
            deltas.push(self.0.bytes.len() - rest.len());
            let start = text.len();
            let kind = RecordKind(read_number(&mut rest) as u8);
            let body = start + read_number(&mut rest);
            delta::decode(template, &mut rest, &mut text);
            (kind, [start, body, text.len()])
        };
        let places = self.0.templates.iter().map(unpack).collect();
        UnpackedRecords { text, places, deltas }
    }
}

impl From<&BTreeMap<RecordKey, Body>> for PackedRecords {
    fn from(all: &BTreeMap<RecordKey, Body>) -> Self {
        let all: Vec<_> = all.iter().map(|(key, body)| RecordRef::new(key, body)).collect();
        Self::new(&all, &mut Templates::default())
    }
}

/// The result of [`PackedRecords::unpack`].
#[derive(Debug, Default)]
pub struct UnpackedRecords {
    text: Vec<u8>,
    /// For each record, its kind and three offsets into `text`: start of the ID, start of the body,
    /// and end.
    places: Vec<(RecordKind, [usize; 3])>,
    /// The offset of each record in the compressed bytes, so that `repack` can copy unchanged
    /// records.
    deltas: Vec<usize>,
}

impl UnpackedRecords {
    fn at(&self, &(kind, [id, body, end]): &(RecordKind, [usize; 3])) -> RecordRef<'_> {
        // This cannot fail, because the ID was a `str` before it was packed.
        let id = str::from_utf8(&self.text[id..body]).unwrap_or_default();
        RecordRef { kind, id, body: &self.text[body..end] }
    }

    /// All records, sorted by key.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = RecordRef<'_>> {
        self.places.iter().map(|place| self.at(place))
    }

    /// The record with this key.
    pub fn get(&self, key: &RecordKey) -> Option<RecordRef<'_>> {
        let found = self
            .places
            .binary_search_by_key(&(key.kind, key.id().as_bytes()), |&(kind, [id, body, _])| {
                (kind, &self.text[id..body])
            });
        Some(self.at(&self.places[found.ok()?]))
    }

    pub(super) fn entries(&self) -> Vec<Entry> {
        self.iter().map(|r| (r.to_key(), Some(r.to_body()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record<'a>(id: &'a str, body: &'a [u8]) -> RecordRef<'a> {
        RecordRef { kind: RecordKind::SERVICE, id, body }
    }

    #[test]
    fn a_template_stays_as_long_as_a_record_uses_it() {
        let mut templates = Templates::default();
        let first = PackedRecords::new(&[record("web-1", b"\x03web")], &mut templates);
        for name in 0..100 {
            drop(PackedRecords::new(&[record("job", &[1, name])], &mut templates));
            assert!(templates.all.len() < 10, "{} templates", templates.all.len());
        }
        let second = PackedRecords::new(&[record("web-2", b"\x03web")], &mut templates);
        assert!(Arc::ptr_eq(&first.0.templates[0], &second.0.templates[0]));
    }

    #[test]
    fn only_changed_records_are_packed_again() {
        let before = ["a", "b", "c", "d"].map(|id| record(id, b"old"));
        let old = PackedRecords::new(&before, &mut Templates::default());
        let after = [before[1], record("c", b"new"), before[3]];
        let new = old.repack(&old.unpack(), &after, &mut Templates::default());
        assert!(new.unpack().iter().eq(after));
        let is_kept = |at: usize| Arc::ptr_eq(&new.0.templates[at], &old.0.templates[at + 1]);
        assert_eq!([0, 1, 2].map(is_kept), [true, false, true]);
    }
}
