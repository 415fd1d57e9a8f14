//! Recognises the `map` fields that a registry has spelled out. Pure.
//!
//! A registry that turns a descriptor into text writes `map<K, V> tags` as `repeated TagsEntry
//! tags`, and declares that message. Karapace also drops the option that marks it.

use std::collections::BTreeSet;

use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::prost_types::{DescriptorProto, MessageOptions};

/// Marks the messages within `outer` that are the entries of its maps.
pub(super) fn mark_map_entries(outer: &mut DescriptorProto) {
    let lists = outer
        .field
        .iter()
        .filter(|it| it.label() == Label::Repeated);
    let entry_names: BTreeSet<_> = lists
        .filter_map(|field| {
            let name = field.type_name().rsplit('.').next()?;
            let stem = name.strip_suffix("Entry")?;
            stem.eq_ignore_ascii_case(&field.name().replace('_', ""))
                .then_some(name)
        })
        .collect();

    for inner in &mut outer.nested_type {
        if entry_names.contains(inner.name()) && has_form_of_entry(inner) {
            inner.options = Some(MessageOptions {
                map_entry: Some(true),
                ..MessageOptions::default()
            });
        }
    }
}

/// The library relies on this form, and would panic at another.
fn has_form_of_entry(message: &DescriptorProto) -> bool {
    let [key, value] = &message.field[..] else {
        return false;
    };
    let is_key_type =
        key.r#type.is_some() && !matches!(key.r#type(), Type::Double | Type::Float | Type::Bytes);

    (key.name(), key.number(), value.name(), value.number()) == ("key", 1, "value", 2)
        && is_key_type
        && message.field.iter().all(|it| it.label() != Label::Repeated)
        && message.nested_type.is_empty()
        && message.oneof_decl.is_empty()
}
