//! Protobuf's messages, in its mapping to JSON. Pure.
//!
//! Fields keep the names of their file, defaults are written, and integers of 64 bits are numbers.

mod files;
mod maps;
mod pruning;
#[cfg(test)]
mod tests;

use prost_reflect::{
    DynamicMessage, FileDescriptor, MessageDescriptor, ReflectMessage, SerializeOptions,
};

use crate::error::DecodeError;
use crate::framing::take_varint;
use crate::json::JsonText;
use crate::schema::{DecodedPart, SchemaFormat, SchemaSize, SchemaSource};

/// Levels of messages that a file can declare within each other.
const PATH_STEPS_MAX: i64 = 32;
/// The lowest first byte of a message, which is the tag of field 1.
const FIRST_TAG: u8 = 8;
const JSON_OPTIONS: SerializeOptions = SerializeOptions::new()
    .use_proto_field_name(true)
    .skip_default_fields(false)
    .stringify_64_bit_integers(false);

pub(crate) struct ProtobufSchema(FileDescriptor);

impl ProtobufSchema {
    pub(crate) fn new(
        sources: &[SchemaSource],
        size: &mut SchemaSize,
    ) -> Result<Self, DecodeError> {
        files::compile(sources, size).map(Self)
    }

    /// The path of the message is in the rest of a `header`, or else before the message in `data`.
    pub(crate) fn decode(
        &self,
        header: Option<&[u8]>,
        data: &[u8],
    ) -> Result<DecodedPart, DecodeError> {
        let path_bytes = header.unwrap_or(data);
        let mut after_path = path_bytes;
        let named = take_path(&mut after_path).map_or(vec![], |it| self.find_messages(&it));

        let message = if !named.is_empty() {
            decode_best(named, header.map_or(after_path, |_| data))?
        } else if path_bytes.first().is_none_or(|it| *it >= FIRST_TAG) {
            // The serializer for kafkajs writes no path.
            decode_best(self.find_messages(&[0]), data)?
        } else {
            return Err(no_message());
        };

        let mut json = JsonText::default();
        json.push_with(|it| message.serialize_with_options(it, &JSON_OPTIONS))?;
        Ok(DecodedPart {
            format: SchemaFormat::Protobuf,
            name: Some(message.descriptor().full_name().to_owned()),
            json: json.finish(),
        })
    }

    /// The messages that a path may mean. Each `map` field declares a hidden message, which the
    /// serializers for Python and Go count, and that for JavaScript does not.
    fn find_messages(&self, path: &[usize]) -> Vec<MessageDescriptor> {
        let follow = |counts_maps: bool| {
            let (first, steps) = path.split_first()?;
            let outermost = self.0.messages().nth(*first)?;
            steps.iter().try_fold(outermost, |outer, step| {
                let mut inner = outer
                    .child_messages()
                    .filter(|it| counts_maps || !it.is_map_entry());
                inner.nth(*step).filter(|it| !it.is_map_entry())
            })
        };

        let mut found: Vec<_> = [false, true].into_iter().filter_map(follow).collect();
        found.dedup();
        found
    }
}

/// Takes a count and so many indexes. A count of 0 stands for the first message.
fn take_path(bytes: &mut &[u8]) -> Option<Vec<usize>> {
    match take_varint(bytes)? {
        0 => Some(vec![0]),
        count @ 1..=PATH_STEPS_MAX => (0..count)
            .map(|_| take_varint(bytes)?.try_into().ok())
            .collect(),
        _ => None,
    }
}

/// Prefers the first of `candidates` that knows all fields of `data`.
fn decode_best(
    candidates: Vec<MessageDescriptor>,
    data: &[u8],
) -> Result<DynamicMessage, DecodeError> {
    let attempts = candidates
        .into_iter()
        .map(|it| DynamicMessage::decode(it, data).map_err(DecodeError::mismatch));
    let best = attempts.min_by_key(|attempt| match attempt {
        Ok(message) => message.unknown_fields().count(),
        Err(_) => usize::MAX,
    });
    best.unwrap_or_else(|| Err(no_message()))
}

fn no_message() -> DecodeError {
    DecodeError::mismatch("they name a message that it does not declare")
}
