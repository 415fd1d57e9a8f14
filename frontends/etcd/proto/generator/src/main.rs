//! Writes etcd's messages from `proto/etcd.proto`: the stored ones for the store, and all others
//! for the front end. With `--check`, it writes nothing, and fails unless both files are current.
//!
//! prost generates the types. This program adds the serde attributes for etcd's JSON gateway.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use heck::ToSnakeCase;
use prost_build::{Config, Module};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto};

const HEADER: &str = "\
//! Generated from `frontends/etcd/proto/etcd.proto`, which says how to change these messages.

#![allow(dead_code, unreachable_pub, clippy::pedantic, reason = \"generated\")]

";
const STORE_FILE: &str = "../../../store/src/keys/messages/generated.rs";
const STORE_IMPORTS: &str = "use super::json_fields as json;\n\n";
const FRONT_END_FILE: &str = "../src/protocol/messages.rs";
const FRONT_END_IMPORTS: &str = "use milonga_store::keys::messages::{json_fields as json, *};\n\n";
/// The store gets these messages, and all that they contain.
const STORED: [&str; 3] = ["TxnRequest", "TxnResponse", "Event"];

/// The directions in which a message travels as JSON. Code for the other would only slow the build.
#[derive(Clone, Copy)]
struct JsonUse {
    is_read: bool,
    is_written: bool,
}

fn main() -> Result<(), Box<dyn Error>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let schema = protox::compile(["etcd.proto"], [&folder])?.file.remove(0);
    let module = Module::from_protobuf_package_name(schema.package());
    let generated = configure(&schema).generate(vec![(module.clone(), schema.clone())])?;
    // prost begins with a comment of its own.
    let (_, code) = generated[&module].split_once('\n').ok_or("no code")?;

    let stored = STORED.iter().flat_map(|name| reachable_from(&schema, name));
    let stored: BTreeSet<_> = stored.map(str::to_snake_case).collect();
    let (store, front_end): (Vec<_>, Vec<_>) = split_items(code)
        .into_iter()
        .partition(|item| stored.contains(&item_name(item).to_snake_case()));

    write_or_check(&folder.join(STORE_FILE), STORE_IMPORTS, &store)?;
    write_or_check(&folder.join(FRONT_END_FILE), FRONT_END_IMPORTS, &front_end)
}

/// The outermost items of prost's code, each with its comments and attributes.
fn split_items(code: &str) -> Vec<String> {
    let lines: Vec<_> = code.split_inclusive('\n').collect();
    let is_last = |line: &&str| line.starts_with(['}', 'p']) && line.ends_with("}\n");
    lines.split_inclusive(is_last).map(<[_]>::concat).collect()
}

/// The name of a struct, an enum or a module. Empty for other items.
fn item_name(item: &str) -> &str {
    let declaration = item.lines().find(|line| line.starts_with("pub "));
    declaration
        .and_then(|line| line.split(' ').nth(2))
        .unwrap_or_default()
}

fn write_or_check(target: &Path, imports: &str, items: &[String]) -> Result<(), Box<dyn Error>> {
    let code = format_code(&format!("{HEADER}{imports}{}", items.concat()))?;
    match std::env::args().nth(1).as_deref() {
        None => Ok(std::fs::write(target, code)?),
        Some("--check") if std::fs::read(target)? == code => Ok(()),
        Some("--check") => Err("the messages are not current; run this without --check".into()),
        Some(_) => Err("the only option is --check".into()),
    }
}

/// Paths in the configuration have no leading dot: with one, they would match nested items, too.
fn configure(schema: &FileDescriptorProto) -> Config {
    let mut config = Config::new();
    config.bytes(["."]);
    let requests = reachable_from(schema, "Request");
    let responses = reachable_from(schema, "Response");
    for enumeration in &schema.enum_type {
        configure_enum(&mut config, &format!("etcd.{}", enumeration.name()));
    }
    for message in &schema.message_type {
        let is_request = requests.contains(message.name());
        assert!(
            !is_request || message.name() == "TxnRequest" || !message.field.iter().any(can_swell),
            "{} has a list: limit its length in src/protocol/protobuf.rs, and name it here",
            message.name()
        );
        let json = JsonUse {
            // `json_oneofs.rs` and `json_watch.rs` read the others.
            is_read: is_request && message.oneof_decl.is_empty(),
            is_written: responses.contains(message.name()),
        };
        configure_message(&mut config, message, json);
    }
    config
}

/// True for a list whose items can take much more memory than their encoding.
fn can_swell(field: &FieldDescriptorProto) -> bool {
    field.label() == Label::Repeated
        && matches!(field.r#type(), Type::Message | Type::Bytes | Type::String)
}

/// The messages whose names end in `suffix`, and all that they contain.
fn reachable_from<'a>(schema: &'a FileDescriptorProto, suffix: &str) -> BTreeSet<&'a str> {
    let messages = &schema.message_type;
    let mut found = BTreeSet::new();
    let mut next: Vec<_> = messages
        .iter()
        .filter(|it| it.name().ends_with(suffix))
        .collect();
    while let Some(message) = next.pop() {
        if found.insert(message.name()) {
            for field in &message.field {
                next.extend(messages.iter().find(|it| it.name() == rust_type(field)));
            }
        }
    }
    found
}

fn configure_enum(config: &mut Config, path: &str) {
    config.type_attribute(path, "#[derive(serde::Serialize, serde::Deserialize)]");
    config.type_attribute(path, r#"#[serde(rename_all = "SCREAMING_SNAKE_CASE")]"#);
}

fn configure_message(config: &mut Config, message: &DescriptorProto, json: JsonUse) {
    let path = format!("etcd.{}", message.name());
    for enumeration in &message.enum_type {
        configure_enum(config, &format!("{path}.{}", enumeration.name()));
    }
    if json.is_written {
        config.type_attribute(&path, "#[derive(serde::Serialize)]");
        for oneof in &message.oneof_decl {
            let path = format!("{path}.{}", oneof.name());
            config.type_attribute(&path, "#[derive(serde::Serialize)]");
            config.field_attribute(&path, "#[serde(flatten)]");
        }
    }
    if json.is_read {
        config.type_attribute(&path, "#[derive(serde::Deserialize)] #[serde(default)]");
    }
    for field in &message.field {
        let parent = match field.oneof_index {
            Some(index) => format!("{path}.{}", message.oneof_decl[index as usize].name()),
            None => path.clone(),
        };
        for option in serde_options(field, json) {
            config.field_attribute(
                format!("{parent}.{}", field.name()),
                format!("#[serde({option})]"),
            );
        }
    }
}

fn serde_options(field: &FieldDescriptorProto, json: JsonUse) -> Vec<String> {
    let name = json_name(field);
    let list = if field.label() == Label::Repeated {
        "_list"
    } else {
        ""
    };
    // The end of a function's name in `json_fields.rs`.
    let form = match field.r#type() {
        Type::Int64 | Type::Uint64 => Some(format!("integer{list}")),
        Type::Bytes => Some(format!("base64{list}")),
        Type::Enum => Some(format!("enum{list}::<{}, _>", rust_type(field))),
        _ => None,
    };
    let mut options = vec![];
    if json.is_written {
        if name != field.name().to_snake_case() || field.oneof_index.is_some() {
            options.push(format!(r#"rename(serialize = "{name}")"#));
        }
        if field.oneof_index.is_none() {
            options.push(r#"skip_serializing_if = "json::is_default""#.to_owned());
        }
        if let Some(form) = &form {
            options.push(format!(r#"serialize_with = "json::write_{form}""#));
        }
    }
    if json.is_read {
        // `json.rs` turns all other names into those of the Rust fields.
        if name.starts_with(char::is_uppercase) {
            options.push(format!(r#"rename(deserialize = "{name}")"#));
        }
        if let Some(form) = &form {
            options.push(format!(r#"deserialize_with = "json::read_{form}""#));
        }
    }
    options
}

/// The `json_name` that the schema gives, or else the field's own: etcd does not write the
/// camelCase that protobuf derives.
fn json_name(field: &FieldDescriptorProto) -> &str {
    let mut words = field.name().split('_');
    let mut derived = words.next().unwrap_or_default().to_owned();
    derived.extend(words.map(|word| word[..1].to_uppercase() + &word[1..]));
    if field.json_name() == derived {
        field.name()
    } else {
        field.json_name()
    }
}

/// The path of a field's message or enum in the generated code.
fn rust_type(field: &FieldDescriptorProto) -> String {
    let name = field.type_name().trim_start_matches(".etcd.");
    match name.split_once('.') {
        Some((message, nested)) => format!("{}::{nested}", message.to_snake_case()),
        None => name.to_owned(),
    }
}

fn format_code(code: &str) -> Result<Vec<u8>, Box<dyn Error>> {
    let mut rustfmt = Command::new("rustfmt")
        .args(["--edition", "2024"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    rustfmt
        .stdin
        .take()
        .ok_or("no pipe")?
        .write_all(code.as_bytes())?;
    let output = rustfmt.wait_with_output()?;
    if !output.status.success() {
        return Err("rustfmt failed".into());
    }
    Ok(output.stdout)
}
