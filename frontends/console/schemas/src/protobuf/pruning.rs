//! Reduces a parsed file to what decoding needs, and counts the rest (SCHEMA-1). Pure.
//!
//! Options are dropped: their files are often missing, and their values may nest without limit.

use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumOptions, FieldDescriptorProto, FileDescriptorProto,
};

use super::maps::mark_map_entries;
use crate::error::DecodeError;
use crate::schema::SchemaSize;

type Counted = Result<(), DecodeError>;

pub(super) fn prune_file(file: &mut FileDescriptorProto, size: &mut SchemaSize) -> Counted {
    file.options = None;
    file.source_code_info = None;
    file.service.clear();

    let scope_bytes = file.package().len();
    // Each part of the package's name is declared with all before it.
    for _ in file.package().split('.') {
        size.add_declaration(scope_bytes)?;
    }
    prune_fields(&mut file.extension, scope_bytes, size)?;
    prune_enums(&mut file.enum_type, scope_bytes, size)?;
    prune_messages(&mut file.message_type, scope_bytes, size)
}

/// `outer_bytes` is the length of the full name around them. The parser has limited their depth.
fn prune_messages(
    messages: &mut [DescriptorProto],
    outer_bytes: usize,
    size: &mut SchemaSize,
) -> Counted {
    for message in messages {
        let scope_bytes = outer_bytes + message.name().len();
        size.add_declaration(scope_bytes)?;

        mark_map_entries(message);
        // An option in the text stays uninterpreted, so a file cannot set this itself.
        message.options.take_if(|it| !it.map_entry());
        message.reserved_range.clear();
        message.reserved_name.clear();
        for range in &mut message.extension_range {
            range.options = None;
            size.add_declaration(0)?;
        }
        for oneof in &mut message.oneof_decl {
            oneof.options = None;
            size.add_declaration(scope_bytes + oneof.name().len())?;
        }

        prune_fields(&mut message.field, scope_bytes, size)?;
        prune_fields(&mut message.extension, scope_bytes, size)?;
        prune_enums(&mut message.enum_type, scope_bytes, size)?;
        prune_messages(&mut message.nested_type, scope_bytes, size)?;
    }
    Ok(())
}

fn prune_fields(
    fields: &mut Vec<FieldDescriptorProto>,
    outer_bytes: usize,
    size: &mut SchemaSize,
) -> Counted {
    // These declare options.
    fields.retain(|it| !it.extendee().contains("google.protobuf."));
    fields.iter_mut().try_for_each(|field| {
        field.options = None;
        size.add_declaration(outer_bytes + field.name().len() + field.type_name().len())
    })
}

fn prune_enums(
    enums: &mut [EnumDescriptorProto],
    outer_bytes: usize,
    size: &mut SchemaSize,
) -> Counted {
    for declared in enums {
        size.add_declaration(outer_bytes + declared.name().len())?;
        declared.options = Some(EnumOptions {
            allow_alias: Some(true),
            ..EnumOptions::default()
        });
        declared.reserved_range.clear();
        declared.reserved_name.clear();

        for value in &mut declared.value {
            value.options = None;
            size.add_declaration(outer_bytes + value.name().len())?;
        }
    }
    Ok(())
}
