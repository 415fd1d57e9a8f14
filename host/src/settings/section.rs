//! Fills a struct of settings from the keys that are named like its fields.
//!
//! Serde stops at the first invalid value, but a user should learn of all at once. So each key is
//! first tried alone, and the struct is then filled from those that passed.

use std::path::Path;

use serde::de::value::MapDeserializer;
use serde::de::{DeserializeOwned, Error as _, IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use toml::Value;
use toml::de::Error;

use super::SettingsReader;
use super::values::SettingPath;

impl SettingsReader {
    /// Reads the keys that are the fields of `T`, which must be a struct with `#[serde(default)]`
    /// and without flattened fields. A key that is absent or invalid gets its default, and
    /// [`SettingsReader::read`] reports the invalid ones.
    pub fn section<T: DeserializeOwned>(&mut self) -> T {
        let mut valid = vec![];
        for &key in field_names::<T>() {
            self.known.insert(key);
            match self.fill::<T>(&[key]) {
                Ok(_) => valid.push(key),
                Err(why) => self.refuse(key, why.message()),
            }
        }
        self.fill(&valid)
            .expect("each of these values was accepted, and all fields have defaults")
    }

    fn fill<T: DeserializeOwned>(&self, keys: &[&'static str]) -> Result<T, Error> {
        let given = keys.iter().filter_map(|&key| {
            let value = self.value(key)?;
            let folder = self.folder_of(key);
            Some((key, GivenValue { value, folder }))
        });
        T::deserialize(MapDeserializer::new(given))
    }
}

/// The value of a key, and the folder at which it starts if it is a relative path.
struct GivenValue<'a> {
    value: &'a Value,
    folder: &'a Path,
}

impl IntoDeserializer<'_, Error> for GivenValue<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for GivenValue<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.value.clone().deserialize_any(visitor)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value.as_bool() {
            Some(value) => visitor.visit_bool(value),
            None => Err(Error::custom("expected true or false")),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.value.clone().deserialize_enum(name, variants, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if name != SettingPath::NAME {
            return visitor.visit_newtype_struct(self);
        }
        let Some(path) = self.value.as_str() else {
            return Err(Error::custom("expected a path in quotes"));
        };
        match self.folder.join(path).to_str() {
            Some(path) => visitor.visit_newtype_struct(path.into_deserializer()),
            None => Err(Error::custom(
                "expected an absolute path, since the name of this file's folder is not UTF-8",
            )),
        }
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct seq
        tuple tuple_struct map struct identifier ignored_any
    }
}

/// The names of the fields of `T`, which a derived `Deserialize` hands to its deserializer.
fn field_names<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut names = FieldNames(&[]);
    let _ = T::deserialize(&mut names);
    names.0
}

struct FieldNames(&'static [&'static str]);

impl<'de> Deserializer<'de> for &mut FieldNames {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("only the names of fields are read"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0 = fields;
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}
