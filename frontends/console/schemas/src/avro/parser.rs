//! Turns the JSON of Avro schemas into types. `serde_json` has limited their depth. Pure.

use std::collections::BTreeMap;

use serde_json::Value;

use super::logical::TimeUnit;
use super::types::{AvroType, TypeIndex};
use crate::error::DecodeError;
use crate::schema::SchemaSize;

/// Parses schemas that may use the named types of earlier ones.
pub(super) struct SchemaParser<'a> {
    pub(super) types: Vec<AvroType>,
    /// By full name.
    named: BTreeMap<String, TypeIndex>,
    size: &'a mut SchemaSize,
}

impl<'a> SchemaParser<'a> {
    pub(super) fn new(size: &'a mut SchemaSize) -> Self {
        Self {
            types: vec![],
            named: BTreeMap::new(),
            size,
        }
    }

    /// `namespace` is that of the nearest named type around `json`.
    pub(super) fn parse(
        &mut self,
        json: &Value,
        namespace: &str,
    ) -> Result<TypeIndex, DecodeError> {
        self.size.add_declaration(namespace.len())?;
        let kind = match json {
            Value::Array(branches) => {
                let branches = branches.iter().map(|it| self.parse(it, namespace));
                let union = AvroType::Union(branches.collect::<Result<_, _>>()?);
                return Ok(self.add(union));
            }
            Value::String(kind) => kind,
            _ => match &json["type"] {
                Value::String(kind) => kind,
                Value::Null => return Err(missing("type")),
                nested => return self.parse(nested, namespace),
            },
        };

        let unnamed = match kind.as_str() {
            "null" => AvroType::Null,
            "boolean" => AvroType::Boolean,
            "int" | "long" => {
                AvroType::Integer(json["logicalType"].as_str().and_then(TimeUnit::of))
            }
            "float" => AvroType::Float,
            "double" => AvroType::Double,
            "string" => AvroType::String,
            "bytes" => bytes_type(json, None),
            "array" if json.is_object() => AvroType::Array(self.parse(&json["items"], namespace)?),
            "map" if json.is_object() => AvroType::Map(self.parse(&json["values"], namespace)?),
            "record" | "error" | "enum" | "fixed" if json.is_object() => {
                return self.define(kind, json, namespace);
            }
            name => return self.look_up(name, namespace),
        };
        Ok(self.add(unnamed))
    }

    fn define(&mut self, kind: &str, json: &Value, outer: &str) -> Result<TypeIndex, DecodeError> {
        let namespace = json["namespace"].as_str().unwrap_or(outer);
        let name = full_name(text_of(&json["name"], "name")?, namespace);

        // The fields of a record may name the record.
        let index = self.add(AvroType::Null);
        self.named.insert(name.clone(), index);

        self.types[index] = match kind {
            "enum" => {
                let symbols = list_of(json, "symbols")?.iter();
                let symbols = symbols.map(|it| text_of(it, "symbols").map(str::to_owned));
                AvroType::Enum(symbols.collect::<Result<_, _>>()?)
            }
            "fixed" => bytes_type(json, Some(count_of(json, "size").ok_or(missing("size"))?)),
            _ => self.parse_record(json, name)?,
        };
        Ok(index)
    }

    fn parse_record(&mut self, json: &Value, name: String) -> Result<AvroType, DecodeError> {
        let (namespace, _) = name.rsplit_once('.').unwrap_or_default();
        let mut fields = vec![];
        for field in list_of(json, "fields")? {
            let index = self.parse(&field["type"], namespace)?;
            fields.push((text_of(&field["name"], "name")?.to_owned(), index));
        }
        Ok(AvroType::Record { name, fields })
    }

    fn look_up(&self, name: &str, namespace: &str) -> Result<TypeIndex, DecodeError> {
        let found = self.named.get(&full_name(name, namespace));
        found.or(self.named.get(name)).copied().ok_or_else(|| {
            DecodeError::invalid_schema(format_args!("the type `{name}` is not defined"))
        })
    }

    fn add(&mut self, new: AvroType) -> TypeIndex {
        self.types.push(new);
        self.types.len() - 1
    }
}

fn bytes_type(json: &Value, size: Option<usize>) -> AvroType {
    let is_decimal = json["logicalType"] == "decimal";
    let scale = is_decimal.then(|| count_of(json, "scale").unwrap_or(0));
    AvroType::Bytes { size, scale }
}

fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() {
        name.trim_start_matches('.').to_owned()
    } else {
        format!("{namespace}.{name}")
    }
}

fn count_of(json: &Value, attribute: &str) -> Option<usize> {
    json[attribute].as_u64()?.try_into().ok()
}

fn text_of<'a>(json: &'a Value, attribute: &str) -> Result<&'a str, DecodeError> {
    json.as_str().ok_or_else(|| missing(attribute))
}

fn list_of<'a>(json: &'a Value, attribute: &str) -> Result<&'a Vec<Value>, DecodeError> {
    json[attribute].as_array().ok_or_else(|| missing(attribute))
}

fn missing(attribute: &str) -> DecodeError {
    DecodeError::invalid_schema(format_args!("a declaration has no valid `{attribute}`"))
}
