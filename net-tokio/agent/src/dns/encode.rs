//! Encodes a reply, with a compression pointer for each record that has the question's name.
//! Hickory compresses only the first 120 names of a reply, and would write the rest in full.

use hickory_proto::{
    ProtoError,
    op::{Edns, Header, Metadata, emit_message_parts},
    rr::Record,
    serialize::binary::{BinEncodable, BinEncoder},
};
use hickory_server::zone_handler::Queries;
use quorate_catalog::dns::answer::Answer;

/// A compression pointer to the question's name, which follows the 12-byte header (RFC 1035
/// §4.1.4).
const QNAME_POINTER: u16 = 0xc000 | 12;

/// The raw bytes of the query's question section, which the reply repeats.
struct Question<'a>(&'a [u8]);

impl BinEncodable for Question<'_> {
    fn emit(&self, encoder: &mut BinEncoder<'_>) -> Result<(), ProtoError> {
        encoder.emit_vec(self.0)
    }
}

/// A record, and whether it has the name of the question.
struct Named<'a>(&'a Record, bool);

impl BinEncodable for Named<'_> {
    fn emit(&self, encoder: &mut BinEncoder<'_>) -> Result<(), ProtoError> {
        let Self(record, true) = self else { return self.0.emit(encoder) };
        encoder.emit_u16(QNAME_POINTER)?;
        record.record_type().emit(encoder)?;
        record.dns_class.emit(encoder)?;
        encoder.emit_u32(record.ttl)?;
        let place = encoder.place::<u16>()?;
        record.data.emit(encoder)?;
        let length = encoder.len_since_place(&place);
        let length = u16::try_from(length).map_err(|_| ProtoError::Message("record too long"))?;
        place.replace(encoder, length)
    }
}

/// Writes a reply with the first `answers` and `additionals` of its records, as far as `limit`
/// bytes allow. The header that it returns says how many have fitted.
pub(super) fn encode(
    reply: &Answer,
    answers: usize,
    additionals: usize,
    metadata: &Metadata,
    queries: &Queries,
    edns: Option<&Edns>,
    limit: u16,
) -> Result<(Header, Vec<u8>), ProtoError> {
    let asked = queries.queries().first().map(|query| query.original().name());
    let sections =
        [&reply.answers[..answers], &reply.authorities[..], &reply.additionals[..additionals]];
    let is_asked = |record: &Record| asked.is_some_and(|name| record.name.eq_case(name));
    let sections = sections.map(|all| Vec::from_iter(all.iter().map(|r| Named(r, is_asked(r)))));
    let question = asked.map(|_| Question(queries.as_bytes()));
    let mut bytes = Vec::with_capacity(usize::from(limit.min(4096)));
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    let [mut answers, mut authorities, mut additionals] = sections.each_ref().map(|s| s.iter());
    let header = emit_message_parts(
        metadata,
        &mut question.iter(),
        &mut answers,
        &mut authorities,
        &mut additionals,
        edns,
        None,
        &mut encoder,
    )?;
    Ok((header, bytes))
}
