//! Compiles the files of a Protobuf schema, with the imports that registries leave out. Pure.

use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{DescriptorPool, FileDescriptor};

use super::pruning::prune_file;
use crate::error::DecodeError;
use crate::schema::{SchemaSize, SchemaSource};

/// Common types beside Protobuf's own: the file, its package, and its message.
const IMPLIED_FILES: [(&str, &str, &str); 5] = [
    (
        "confluent/type/decimal.proto",
        "confluent.type",
        "Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }",
    ),
    (
        "google/type/date.proto",
        "google.type",
        "Date { int32 year = 1; int32 month = 2; int32 day = 3; }",
    ),
    (
        "google/type/latlng.proto",
        "google.type",
        "LatLng { double latitude = 1; double longitude = 2; }",
    ),
    (
        "google/type/money.proto",
        "google.type",
        "Money { string currency_code = 1; int64 units = 2; int32 nanos = 3; }",
    ),
    (
        "google/type/timeofday.proto",
        "google.type",
        "TimeOfDay { int32 hours = 1; int32 minutes = 2; int32 seconds = 3; int32 nanos = 4; }",
    ),
];

/// Returns the file of the last of `sources`.
pub(super) fn compile(
    sources: &[SchemaSource],
    size: &mut SchemaSize,
) -> Result<FileDescriptor, DecodeError> {
    let mut pool = DescriptorPool::new();
    for source in sources {
        // A registry may also hold one of Protobuf's own files.
        let file = match well_known(&source.name) {
            Some(file) => file,
            None => parse(&source.name, &source.text)?,
        };
        add_file(&mut pool, file, size)?;
    }

    let root = sources
        .last()
        .and_then(|it| pool.get_file_by_name(&it.name));
    Ok(root.expect("a schema is among its own sources"))
}

fn add_file(
    pool: &mut DescriptorPool,
    mut file: FileDescriptorProto,
    size: &mut SchemaSize,
) -> Result<(), DecodeError> {
    prune_file(&mut file, size)?;

    let public = std::mem::take(&mut file.public_dependency);
    file.weak_dependency.clear();
    for (name, rank) in std::mem::take(&mut file.dependency).into_iter().zip(0..) {
        size.add_declaration(name.len())?;
        if pool.get_file_by_name(&name).is_none() {
            // Most missing files only declare options. A missing type is an error later.
            let Some(implied) = well_known(&name).or_else(|| implied(&name)) else {
                continue;
            };
            add_file(pool, implied, size)?;
        }

        if public.binary_search(&rank).is_ok() {
            file.public_dependency
                .extend(i32::try_from(file.dependency.len()));
        }
        file.dependency.push(name);
    }

    pool.add_file_descriptor_proto(file)
        .map_err(DecodeError::invalid_schema)
}

fn well_known(name: &str) -> Option<FileDescriptorProto> {
    let file = DescriptorPool::global().get_file_by_name(name)?;
    Some(file.file_descriptor_proto().clone())
}

fn implied(name: &str) -> Option<FileDescriptorProto> {
    let (_, package, message) = IMPLIED_FILES.iter().find(|(file, ..)| *file == name)?;
    let text = format!("syntax = \"proto3\"; package {package}; message {message}");
    parse(name, &text).ok()
}

fn parse(name: &str, text: &str) -> Result<FileDescriptorProto, DecodeError> {
    protox_parse::parse(name, text).map_err(DecodeError::invalid_schema)
}
