//! Carries the external nodes of a restore behind the snapshot, so that one log entry replaces
//! both.
//!
//! The appendix is an encoded [`Change`], followed by its length as 8 bytes in little-endian order.
//! Each `Command::Restore` that has a piece of the appendix has the flag [`HAS_APPENDIX`].

use bytes::Bytes;

use super::external::Change;
use crate::encoding::{decode_all, encode};

/// A flag bit in the `offset` of a `Command::Restore`: an appendix follows the snapshot.
pub const HAS_APPENDIX: u64 = 1 << 61;
/// Maximum number of bytes of the appendix in one log entry.
const PIECE_BYTES: usize = 256 << 10;

/// The parts to write instead of `last`, the last part of a snapshot.
///
/// The first of them has both `last` and the beginning of the appendix. The servers therefore never
/// hold a complete snapshot without its appendix, which the empty last part that aborts a restore
/// would install.
pub fn attach(last: &[u8], change: &Change) -> Vec<Bytes> {
    let mut appendix = encode(change);
    let length = appendix.len() as u64;
    appendix.extend(length.to_le_bytes());
    let mut pieces = appendix.chunks(PIECE_BYTES);
    let first = [last, pieces.next().unwrap_or_default()].concat();
    std::iter::once(first.into()).chain(pieces.map(Bytes::copy_from_slice)).collect()
}

/// Removes the appendix from the parts of a restore. `None` if the appendix is damaged.
pub(super) fn detach(parts: &mut Vec<Bytes>) -> Option<Change> {
    let length = u64::from_le_bytes(take_end(parts, size_of::<u64>())?.try_into().ok()?);
    decode_all(&take_end(parts, usize::try_from(length).ok()?)?)
}

/// Removes the last `count` bytes from `parts`. `None` if there are fewer.
fn take_end(parts: &mut Vec<Bytes>, mut count: usize) -> Option<Vec<u8>> {
    let mut taken = Vec::new();
    while count > 0 {
        let mut part = parts.pop()?;
        let end = part.split_off(part.len().saturating_sub(count));
        count -= end.len();
        taken.push(end);
        if !part.is_empty() {
            parts.push(part);
        }
    }
    taken.reverse();
    Some(taken.concat())
}
