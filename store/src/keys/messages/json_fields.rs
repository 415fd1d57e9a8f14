//! Fields of etcd's messages in JSON: 64-bit numbers as text, bytes as base64, enums by name. Plain
//! numbers are accepted, too. The generated messages name these functions. Pure.

use std::fmt::Display;
use std::str::FromStr;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use bytes::Bytes;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

const LENIENT: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);

/// Fields with their default are left out.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Writes an integer as text.
///
/// # Errors
/// Those of the serializer.
pub fn write_integer<S: Serializer, N: Display>(value: &N, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(value)
}

/// Reads an integer from a number or from text.
///
/// # Errors
/// Fails unless the value is an integer that fits `N`.
pub fn read_integer<'de, D: Deserializer<'de>, N: FromStr<Err: Display>>(
    from: D,
) -> Result<N, D::Error> {
    number(&Value::deserialize(from)?)
}

/// Writes bytes in standard base64.
///
/// # Errors
/// Those of the serializer.
pub fn write_base64<S: Serializer>(value: &Bytes, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&STANDARD.encode(value))
}

/// Writes a list with each item in standard base64.
///
/// # Errors
/// Those of the serializer.
pub fn write_base64_list<S: Serializer>(values: &[Bytes], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(values.iter().map(|value| STANDARD.encode(value)))
}

/// Reads standard or URL-safe base64, with or without padding.
///
/// # Errors
/// Fails for any other value.
pub fn read_base64<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
    let mut text = String::deserialize(from)?;
    // Some encoders break lines.
    text.retain(|letter| !matches!(letter, '\r' | '\n'));
    let is_url_safe = text.contains(['-', '_']);
    let alphabet = if is_url_safe { &URL_SAFE } else { &STANDARD };
    alphabet
        .decode(&text)
        .map(Bytes::from)
        .map_err(|why| D::Error::custom(format!("`{text}` is not base64: {why}")))
}

/// Writes the name of a variant, or its number if it is unknown.
///
/// # Errors
/// Those of the serializer.
#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
pub fn write_enum<E: TryFrom<i32> + Serialize, S: Serializer>(
    value: &i32,
    to: S,
) -> Result<S::Ok, S::Error> {
    match E::try_from(*value) {
        Ok(known) => known.serialize(to),
        Err(_) => to.serialize_i32(*value),
    }
}

/// Reads a name, or any number: a newer client may know more values.
///
/// # Errors
/// Fails unless the value is a known name or a 32-bit integer.
pub fn read_enum<'de, E: DeserializeOwned + Into<i32>, D: Deserializer<'de>>(
    from: D,
) -> Result<i32, D::Error> {
    let value = Value::deserialize(from)?;
    E::deserialize(&value)
        .map(E::into)
        .or_else(|_| number(&value))
}

/// Reads a list with [`read_enum`].
///
/// # Errors
/// Fails if the value is no list, or an item is invalid.
pub fn read_enum_list<'de, E: DeserializeOwned + Into<i32>, D: Deserializer<'de>>(
    from: D,
) -> Result<Vec<i32>, D::Error> {
    Vec::<Value>::deserialize(from)?
        .into_iter()
        .map(|value| read_enum::<E, _>(value).map_err(D::Error::custom))
        .collect()
}

/// A number, or its text.
fn number<N: FromStr<Err: Display>, E: Error>(value: &Value) -> Result<N, E> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        other => return Err(E::custom(format!("{other} is not an integer"))),
    };
    text.parse()
        .map_err(|why| E::custom(format!("`{text}` is not an integer of that field: {why}")))
}
