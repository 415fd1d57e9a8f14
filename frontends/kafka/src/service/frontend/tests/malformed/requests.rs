//! Requests that are generated from their declarations: valid, but for a few fields.

use milonga_store::topics::names::TopicId;
use milonga_store::topics::transaction_table::ProducerName;

use super::super::client::with_header;
use super::super::*;
use crate::protocol::messages::quorum::METADATA_TOPIC;
use crate::protocol::testing::Shape;

/// Elements of a long list.
const MANY: i64 = 200;
/// The longest text that every version can encode.
const LONG: usize = i16::MAX as usize;

/// An unusual value of a field.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Extreme {
    Number(i64),
    Null,
    /// A text, bytes or a list of length 0.
    Empty,
    /// A text or bytes of this length.
    Long(usize),
    /// A text with separators, and characters of several bytes where it may be cut.
    Strange,
    /// A long list with one element again and again.
    Repeated,
    /// A long list whose elements differ in their first field.
    Distinct,
}

impl Extreme {
    pub(super) fn is_large(self) -> bool {
        matches!(self, Self::Long(LONG) | Self::Repeated | Self::Distinct)
    }
}

/// Extreme values by the paths of their fields, such as `.topics.*.name`.
pub(crate) type Changes = Vec<(String, Extreme)>;

/// Each field with each of its extremes. Also each long list beside each long text, of which its
/// elements may get copies.
pub(super) fn all_changes(shape: &Shape) -> Vec<Changes> {
    let mut single = vec![];
    list_extremes(shape, "", &mut single);
    let with = |extreme| single.iter().filter(move |it| it.1 == extreme);
    let mut all: Vec<_> = single.iter().map(|it| vec![it.clone()]).collect();
    for list in with(Extreme::Distinct) {
        let texts = with(Extreme::Long(LONG)).filter(|text| !text.0.starts_with(&list.0));
        all.extend(texts.map(|text| vec![list.clone(), text.clone()]));
    }
    all
}

fn list_extremes(shape: &Shape, path: &str, all: &mut Changes) {
    use Extreme::{Distinct, Empty, Long, Null, Number, Repeated, Strange};
    let own = match shape {
        Shape::Nothing => vec![],
        Shape::Bool => vec![Number(1)],
        Shape::Number { bytes } => {
            let max = i64::MAX >> (64 - 8 * bytes);
            [!max, -2, -1, 0, 1, max].map(Number).into()
        }
        Shape::Text => vec![Null, Empty, Strange, Long(LONG)],
        Shape::Bytes => vec![Null, Empty, Long(1), Long(LONG)],
        Shape::TopicId => vec![Number(0), Number(-1)],
        Shape::List(element) => {
            list_extremes(element, &format!("{path}.*"), all);
            vec![Null, Empty, Repeated, Distinct]
        }
        Shape::Nullable(inner) => {
            list_extremes(inner, path, all);
            vec![Null]
        }
        Shape::Struct(fields) => {
            for (name, field) in fields {
                list_extremes(field, &format!("{path}.{name}"), all);
            }
            vec![]
        }
    };
    all.extend(own.into_iter().map(|it| (path.to_owned(), it)));
}

/// The things that a request names. They exist, so that it gets past the first checks.
pub(crate) struct Targets {
    pub(super) topic: (String, TopicId),
    /// The name of a group, and of a transactional id.
    pub(super) name: String,
    /// The id and the epoch or generation.
    pub(super) member: (String, i32),
    pub(crate) producer: ProducerName,
}

/// The frame of a request, without its length.
pub(crate) fn generate(api: ApiKey, version: i16, targets: &Targets, changes: &Changes) -> Bytes {
    let mut generator = Generator {
        api,
        targets,
        changes,
        to: Writer::new(api.is_flexible(version)),
    };
    generator.write(&api.request_shape(version), "", 0);
    with_header(api, version, &generator.to.finish())
}

struct Generator<'a> {
    api: ApiKey,
    targets: &'a Targets,
    changes: &'a Changes,
    to: Writer,
}

impl Generator<'_> {
    /// Writes a field. Each `variant` gives another value.
    fn write(&mut self, shape: &Shape, path: &str, variant: i64) {
        let extreme = self.changes.iter().find(|it| it.0 == path).map(|it| it.1);
        let name = path.rsplit('.').find(|it| *it != "*").unwrap();
        match (shape, extreme) {
            (Shape::Nothing, _) => {}
            (Shape::Bool, _) => self.to.bool(extreme.is_some()),
            (Shape::Number { bytes }, Some(Extreme::Number(it))) => self.write_number(*bytes, it),
            (Shape::Number { bytes }, _) => self.write_number(*bytes, self.number(name) + variant),
            (Shape::Text, Some(Extreme::Null)) => self.to.nullable_string(None),
            (Shape::Text, Some(Extreme::Empty)) => self.to.string(""),
            (Shape::Text, Some(Extreme::Long(bytes))) => self.to.string(&"x".repeat(bytes)),
            (Shape::Text, Some(_)) => self.to.string(&format!("../\0\n({}", "€".repeat(70))),
            (Shape::Text, None) if variant > 0 => self.to.string(&format!("other-{variant}")),
            (Shape::Text, None) => self.to.nullable_string(self.text(path, name).as_deref()),
            (Shape::Bytes | Shape::List(_), Some(Extreme::Null)) => self.to.null_array(),
            (Shape::Bytes | Shape::List(_), Some(Extreme::Empty)) => self.to.count(0),
            (Shape::Bytes, Some(Extreme::Long(bytes))) => self.to.bytes(&vec![0x7f; bytes]),
            (Shape::Bytes, _) => self.to.bytes(&self.bytes(name)),
            (Shape::TopicId, Some(Extreme::Number(it))) => self.write_id(TopicId(it, it), 0),
            (Shape::TopicId, _) => self.write_id(self.targets.topic.1, variant),
            (Shape::List(element), _) => {
                let count = extreme.map_or(self.length(path), |_| MANY);
                let step = i64::from(extreme == Some(Extreme::Distinct));
                self.to.count(count.try_into().unwrap());
                (0..count).for_each(|it| self.write(element, &format!("{path}.*"), it * step));
            }
            (Shape::Nullable(_), Some(_)) => self.to.i8(-1),
            (Shape::Nullable(inner), None) => {
                self.to.i8(1);
                self.write(inner, path, variant);
            }
            (Shape::Struct(fields), _) => self.write_struct(fields, path, variant),
        }
    }

    fn write_struct(&mut self, fields: &[(&str, Shape)], path: &str, mut variant: i64) {
        for (name, field) in fields {
            // A single byte tells a type, and identifies nothing.
            let is_key = !matches!(field, Shape::Nothing | Shape::Number { bytes: 1 });
            let own = if is_key {
                std::mem::take(&mut variant)
            } else {
                0
            };
            self.write(field, &format!("{path}.{name}"), own);
        }
        self.to.end();
    }

    fn write_number(&mut self, bytes: usize, number: i64) {
        for byte in &number.to_be_bytes()[8 - bytes..] {
            self.to.i8(byte.cast_signed());
        }
    }

    fn write_id(&mut self, id: TopicId, variant: i64) {
        self.to.i64(id.0);
        self.to.i64(id.1 ^ variant);
    }

    /// The valid length of a list.
    fn length(&self, path: &str) -> i64 {
        let is_empty = matches!(path, ".forgotten_topics" | ".deletions")
            || (path == ".topics.*.assignments" && self.api == ApiKey::CreateTopics);
        i64::from(!is_empty || self.changes.iter().any(|it| it.0.starts_with(path)))
    }

    /// The valid value of a number.
    fn number(&self, name: &str) -> i64 {
        match name {
            "producer_id" => self.targets.producer.id,
            "producer_epoch" => self.targets.producer.epoch.into(),
            "generation_id" | "member_epoch" => self.targets.member.1.into(),
            "acks" | "replica_id" | "node_id" | "num_partitions" | "replication_factor" => -1,
            "endpoint_type" | "offset" | "share_session_epoch" | "max_records" | "mechanism" => 1,
            "resource_type" | "resource_types" | "count" => 2,
            "types" | "pattern_type" | "permission_type" => 3,
            "operation" if self.api.name().ends_with("Acls") => 3,
            "iterations" => 4_096,
            "value" => 1e6_f64.to_bits().cast_signed(),
            "max_wait_ms" => 10,
            _ if name.ends_with("timeout_ms") || name.ends_with("max_bytes") => 10_000,
            _ => 0,
        }
    }

    /// The valid value of a text.
    fn text(&self, path: &str, name: &str) -> Option<String> {
        let text = match name {
            "instance_id" | "group_instance_id" | "cluster_id" => return None,
            "name" if self.api == ApiKey::DeleteTopics => return None,
            "name" if path.contains("configs") => "retention.ms",
            "name" if path.contains("protocols") => "range",
            "name" if self.api == ApiKey::CreateTopics => &self.targets.name,
            "name" if self.api == ApiKey::DescribeQuorum => METADATA_TOPIC,
            "value" => "-1",
            "principal" => "User:other",
            "host" => "*",
            "entity_type" => "user",
            "mechanism" => "PLAIN",
            "key" if self.api == ApiKey::AlterClientQuotas => "producer_byte_rate",
            "key" | "keys" => &self.targets.name,
            "member_id" => &self.targets.member.0,
            "protocol_type" => "consumer",
            "protocol_name" | "server_assignor" => "range",
            _ if name.starts_with("group") || name.starts_with("transaction") => &self.targets.name,
            _ => &self.targets.topic.0,
        };
        Some(text.to_owned())
    }

    /// The valid value of bytes: a batch, or a subscription.
    fn bytes(&self, name: &str) -> Bytes {
        let ProducerName { id, epoch } = self.targets.producer;
        match name {
            "records" => transactional((id, epoch, 0), &["a"]),
            _ => Bytes::from_static(b"\0\0\0\0\0\x01\0\x01t\0\0\0\0"),
        }
    }
}
