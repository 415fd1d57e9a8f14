//! Writes an Avro datum as JSON while it reads it. It allocates by no length in the datum. Pure.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Serialize;

use super::logical::format_decimal;
use super::types::{AvroType, TypeIndex};
use crate::error::DecodeError;
use crate::framing::take_varint;
use crate::json::{DEPTH_MAX, JsonText};

type Step<T = ()> = Result<T, DecodeError>;

pub(super) struct DatumReader<'a> {
    types: &'a [AvroType],
    rest: &'a [u8],
    json: JsonText,
}

impl<'a> DatumReader<'a> {
    /// Returns the JSON of `data`, which must be exactly one datum.
    pub(super) fn read_all(types: &'a [AvroType], root: TypeIndex, data: &'a [u8]) -> Step<String> {
        let mut reader = Self {
            types,
            rest: data,
            json: JsonText::default(),
        };

        match types[root] {
            // Confluent's serializers leave out the length.
            AvroType::Bytes { size: None, scale } => reader.copy_bytes(Some(data.len()), scale)?,
            _ => reader.copy(root, 0)?,
        }
        if !reader.rest.is_empty() {
            return Err(DecodeError::mismatch("some are left over"));
        }
        Ok(reader.json.finish())
    }

    fn copy(&mut self, index: TypeIndex, depth: usize) -> Step {
        if depth > DEPTH_MAX {
            return Err(DecodeError::TooLarge);
        }

        match &self.types[index] {
            AvroType::Null => self.json.push_raw("null"),
            AvroType::Boolean => match self.take_array()? {
                [byte @ (0 | 1)] => self.json.push(&(byte == 1)),
                _ => Err(DecodeError::mismatch("a boolean is neither 0 nor 1")),
            },
            AvroType::Integer(unit) => {
                let number = self.take_integer()?;
                match unit.and_then(|it| it.format(number)) {
                    Some(time) => self.json.push(&time),
                    None => self.json.push(&number),
                }
            }
            AvroType::Float => self.copy_float(f32::from_le_bytes),
            AvroType::Double => self.copy_float(f64::from_le_bytes),
            AvroType::String => self.copy_string(),
            AvroType::Bytes { size, scale } => self.copy_bytes(*size, *scale),
            AvroType::Enum(symbols) => {
                let symbol = self.take_choice(symbols)?;
                self.json.push(symbol)
            }
            AvroType::Union(branches) => {
                let branch = *self.take_choice(branches)?;
                self.copy(branch, depth + 1)
            }
            AvroType::Array(items) => self.copy_blocks(["[", "]"], |it| it.copy(*items, depth + 1)),
            AvroType::Map(values) => self.copy_blocks(["{", "}"], |it| {
                it.copy_string()?;
                it.json.push_raw(":")?;
                it.copy(*values, depth + 1)
            }),
            AvroType::Record { fields, .. } => self.copy_fields(fields, depth + 1),
        }
    }

    fn copy_fields(&mut self, fields: &[(String, TypeIndex)], depth: usize) -> Step {
        self.json.push_raw("{")?;
        for (rank, (name, index)) in fields.iter().enumerate() {
            self.json.push_raw(if rank == 0 { "" } else { "," })?;
            self.json.push(name)?;
            self.json.push_raw(":")?;
            self.copy(*index, depth)?;
        }
        self.json.push_raw("}")
    }

    fn copy_blocks(&mut self, [open, close]: [&str; 2], item: impl Fn(&mut Self) -> Step) -> Step {
        self.json.push_raw(open)?;
        let mut separator = "";
        loop {
            let count = self.take_integer()?;
            if count == 0 {
                return self.json.push_raw(close);
            }
            if count < 0 {
                self.take_integer()?; // The size of the block, for readers that skip it.
            }

            for _ in 0..count.unsigned_abs() {
                self.json.push_raw(std::mem::replace(&mut separator, ","))?;
                item(self)?;
            }
        }
    }

    /// JSON has no numbers that are not finite, so they get the names that Protobuf gives them.
    fn copy_float<const N: usize, F>(&mut self, convert: fn([u8; N]) -> F) -> Step
    where
        F: Copy + Into<f64> + Serialize,
    {
        let number = convert(self.take_array()?);
        match number.into() {
            f64::INFINITY => self.json.push("Infinity"),
            f64::NEG_INFINITY => self.json.push("-Infinity"),
            wide if wide.is_nan() => self.json.push("NaN"),
            _ => self.json.push(&number),
        }
    }

    fn copy_string(&mut self) -> Step {
        let text = str::from_utf8(self.take_bytes(None)?);
        self.json
            .push(text.map_err(|_| DecodeError::mismatch("a string is not UTF-8"))?)
    }

    fn copy_bytes(&mut self, size: Option<usize>, scale: Option<usize>) -> Step {
        let bytes = self.take_bytes(size)?;
        match scale.and_then(|it| format_decimal(bytes, it)) {
            Some(number) => self.json.push_raw(&number),
            None => self.json.push(&BASE64_STANDARD.encode(bytes)),
        }
    }

    fn take_choice<T>(&mut self, choices: &'a [T]) -> Step<&'a T> {
        let rank = usize::try_from(self.take_integer()?).ok();
        rank.and_then(|it| choices.get(it))
            .ok_or_else(|| DecodeError::mismatch("a union or an enum has no such choice"))
    }

    /// Without a `size`, the bytes follow their length.
    fn take_bytes(&mut self, size: Option<usize>) -> Step<&'a [u8]> {
        let size = match size {
            Some(size) => size,
            None => self.take_integer()?.try_into().map_err(|_| cut_short())?,
        };
        self.rest.split_off(..size).ok_or_else(cut_short)
    }

    fn take_array<const N: usize>(&mut self) -> Step<[u8; N]> {
        let bytes = self.take_bytes(Some(N))?;
        Ok(bytes.try_into().expect("it has that size"))
    }

    fn take_integer(&mut self) -> Step<i64> {
        take_varint(&mut self.rest).ok_or_else(cut_short)
    }
}

fn cut_short() -> DecodeError {
    DecodeError::mismatch("they end within a value")
}
