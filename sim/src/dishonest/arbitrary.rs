//! Generates gossip messages from their type definitions, so that a new message, variant or field
//! is covered without a change here.
//!
//! Purely random values would name no member and carry no valid signature. So wherever a type
//! occurs of which the client has [`Samples`], the generator usually takes one of those.

use std::collections::BTreeMap;

use postcard::Error;
use serde::{
    Serialize,
    de::{
        DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, SeqAccess, VariantAccess,
        Visitor, value::U64Deserializer,
    },
};

use crate::keyed::Draws;

/// Number of samples that are kept of each type.
const MAX_SAMPLES: usize = 64;
const WORDS: [&str; 6] = ["n1", "n2", "n3", "web", "db", "shared"];
const NUMBERS: [u64; 8] = [0, 1, 1, 2, 3, 6, 1 << 40, u64::MAX];
/// Lengths of lists. A gossip key is a list of 32 bytes.
const LENGTHS: [usize; 8] = [0, 0, 1, 1, 1, 2, 3, 32];

/// Encoded values that the client has overheard or forged, by the name of their type.
#[derive(Debug, Default)]
pub(super) struct Samples(BTreeMap<&'static str, Vec<Vec<u8>>>);

/// The name of a type as serde knows it, without its path.
fn name_of<T>() -> &'static str {
    std::any::type_name::<T>().rsplit("::").next().unwrap_or_default()
}

/// Adds `value` to `all`. A full list keeps its older half for good, because outdated values are
/// what a replay needs.
pub(super) fn keep<T: PartialEq>(all: &mut Vec<T>, value: T) {
    if all.contains(&value) {
        return;
    }
    if all.len() == MAX_SAMPLES {
        all.remove(MAX_SAMPLES / 2);
    }
    all.push(value);
}

impl Samples {
    pub(super) fn add<T: Serialize>(&mut self, value: &T) {
        if let Ok(bytes) = postcard::to_allocvec(value) {
            keep(self.0.entry(name_of::<T>()).or_default(), bytes);
        }
    }

    /// A random sample, unchanged.
    pub(super) fn pick<T: DeserializeOwned>(&self, draws: &mut Draws) -> Option<T> {
        postcard::from_bytes(draws.pick(self.0.get(name_of::<T>())?)?).ok()
    }

    /// Generates a value. `None` if the type refuses what was drawn.
    pub(super) fn generate<T: DeserializeOwned>(&self, draws: &mut Draws) -> Option<T> {
        T::deserialize(&mut Arbitrary { samples: self, draws }).ok()
    }
}

struct Arbitrary<'de> {
    samples: &'de Samples,
    draws: &'de mut Draws,
}

impl<'de> Arbitrary<'de> {
    fn one_of<T: Copy + Default>(&mut self, all: &[T]) -> T {
        self.draws.pick(all).copied().unwrap_or_default()
    }

    /// Usually a sample of the type `name`, if there is one.
    fn sample(&mut self, name: &str) -> Option<&'de [u8]> {
        let all = self.samples.0.get(name)?;
        if self.draws.percent(15) {
            return None;
        }
        self.draws.pick(all).map(Vec::as_slice)
    }
}

/// Numbers of the narrower types are cut off, so that the highest number stays the highest.
macro_rules! numbers {
    ($($method:ident $visit:ident,)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.one_of(&NUMBERS) as _)
        }
    )+};
}

impl<'de> Deserializer<'de> for &mut Arbitrary<'de> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    numbers! {
        deserialize_u8 visit_u8, deserialize_u16 visit_u16, deserialize_u32 visit_u32,
        deserialize_i8 visit_i8, deserialize_i16 visit_i16, deserialize_i32 visit_i32,
        deserialize_i64 visit_i64, deserialize_any visit_u64,
    }

    serde::forward_to_deserialize_any! {
        u64 i128 u128 f32 f64 char unit_struct tuple_struct map identifier ignored_any
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.draws.percent(50))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(self.one_of(&WORDS))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_bytes(self.one_of(&WORDS).as_bytes())
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.draws.percent(70) { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let length = self.one_of(&LENGTHS);
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        left: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Items { source: self, left })
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.sample(name).map(postcard::Deserializer::from_bytes) {
            Some(mut sample) => visitor.visit_newtype_struct(&mut sample),
            None => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.sample(name).map(postcard::Deserializer::from_bytes) {
            Some(mut sample) => sample.deserialize_tuple(fields.len(), visitor),
            None => self.deserialize_tuple(fields.len(), visitor),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let Some(mut sample) = self.sample(name).map(postcard::Deserializer::from_bytes) {
            return sample.deserialize_enum(name, variants, visitor);
        }
        let index = self.draws.below(variants.len() as u64);
        visitor.visit_enum(Variant { source: self, index })
    }
}

struct Items<'a, 'de> {
    source: &'a mut Arbitrary<'de>,
    left: usize,
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(&mut *self.source).map(Some)
    }
}

struct Variant<'a, 'de> {
    source: &'a mut Arbitrary<'de>,
    index: u64,
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self), Error> {
        Ok((seed.deserialize(U64Deserializer::<Error>::new(self.index))?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.source)
    }

    fn tuple_variant<V: Visitor<'de>>(self, left: usize, visitor: V) -> Result<V::Value, Error> {
        self.source.deserialize_tuple(left, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.tuple_variant(fields.len(), visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_core::wire::{Message, TAGS};

    use super::*;
    use crate::keyed::Purpose;

    /// If this fails for a new message, the generator lacks something that its decoder requires.
    #[test]
    fn every_kind_of_message_is_generated() {
        let mut draws = Draws::new(1, Purpose::Lie, 0);
        let all = (0..5000).filter_map(|_| Samples::default().generate::<Message>(&mut draws));
        let names = BTreeSet::from_iter(all.map(|message| message.name()));
        assert_eq!(names, TAGS.iter().map(|(_, name, _)| *name).collect());
    }
}
