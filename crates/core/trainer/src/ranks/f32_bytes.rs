//! Serializes a gradient as one block of bytes, instead of value by value. All ranks have the same
//! numerics, and therefore the same byte order.

use std::fmt;

use serde::{
    Deserializer, Serializer,
    de::{Error, Visitor},
};

pub(super) fn serialize<S: Serializer>(values: &[f32], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytemuck::cast_slice(values))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<f32>, D::Error> {
    from.deserialize_bytes(ValuesVisitor)
}

struct ValuesVisitor;

impl Visitor<'_> for ValuesVisitor {
    type Value = Vec<f32>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("four bytes for each value of a gradient")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<f32>, E> {
        from_bytes(bytes).ok_or_else(|| E::invalid_length(bytes.len(), &self))
    }
}

/// This isn't generic, so that it is compiled in this crate, which is optimised in every profile.
fn from_bytes(bytes: &[u8]) -> Option<Vec<f32>> {
    let (words, []) = bytes.as_chunks() else {
        return None;
    };
    Some(words.iter().map(|word| f32::from_ne_bytes(*word)).collect())
}
