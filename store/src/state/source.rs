//! Lets postcard read bytes that come in parts.

use bytes::{Buf, Bytes};
use postcard::{Error, Result, de_flavors::Flavor};

pub(super) struct Source<I> {
    parts: I,
    /// What is left of the current part.
    part: Bytes,
    /// The buffer behind the slice that `try_take_n_temp` has returned last.
    taken: Bytes,
}

impl<I: Iterator<Item = Bytes>> Source<I> {
    pub(super) fn new(parts: I) -> Self {
        Self { parts, part: Bytes::new(), taken: Bytes::new() }
    }

    /// Goes on to the next part if necessary. Returns `false` at the end.
    fn has_more(&mut self) -> bool {
        while self.part.is_empty() {
            let Some(next) = self.parts.next() else { return false };
            self.part = next;
        }
        true
    }
}

impl<'de, I: Iterator<Item = Bytes> + 'de> Flavor<'de> for Source<I> {
    /// Whether everything was read.
    type Remainder = bool;
    type Source = ();

    fn pop(&mut self) -> Result<u8> {
        if self.has_more() { Ok(self.part.get_u8()) } else { Err(Error::DeserializeUnexpectedEnd) }
    }

    /// Not supported, and not needed, because no type in the state borrows from its input.
    fn try_take_n(&mut self, _: usize) -> Result<&'de [u8]> {
        Err(Error::WontImplement)
    }

    fn try_take_n_temp<'a>(&'a mut self, count: usize) -> Result<&'a [u8]>
    where
        'de: 'a,
    {
        if count <= self.part.len() {
            self.taken = self.part.split_to(count);
            return Ok(&self.taken);
        }
        let mut joined = Vec::new();
        while joined.len() < count {
            if !self.has_more() {
                return Err(Error::DeserializeUnexpectedEnd);
            }
            let next = self.part.len().min(count - joined.len());
            joined.extend_from_slice(&self.part.split_to(next));
        }
        self.taken = joined.into();
        Ok(&self.taken)
    }

    fn finalize(mut self) -> Result<bool> {
        Ok(!self.has_more())
    }
}
