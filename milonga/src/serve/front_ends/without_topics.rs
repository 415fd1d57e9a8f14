//! Takes the place of `topics.rs` in a build without the feature `kafka`.
//!
//! Another build may have written topics to the same log. A command that has to look at them is
//! then refused, since it could damage them.

use bytes::Bytes;
use milonga_objects::{Objects, PlayError, Transaction};

use crate::failure::{Failure, Outcome};

fn unsupported() -> Failure {
    Failure::failed("this build cannot read Kafka's topics; use one with the feature `kafka`")
}

/// No topic can be opened.
pub(crate) enum SendTarget {}

impl SendTarget {
    pub(crate) fn open(_: &Objects, _: &str) -> impl Future<Output = Outcome<Self>> {
        std::future::ready(Err(unsupported()))
    }

    pub(crate) fn send(
        &self,
        _: &mut Transaction<'_>,
        _: Bytes,
        _: Bytes,
    ) -> Result<(), PlayError> {
        match *self {}
    }
}

pub(crate) mod namespace_admin {
    use std::collections::BTreeMap;

    use milonga_wire::Position;

    use super::{Objects, Outcome, unsupported};

    /// The kinds of the objects that hold a namespace.
    const KINDS: [&str; 4] = [
        "kafka",
        "kafka-partition",
        "kafka-share",
        "kafka-transactions",
    ];

    pub(crate) fn register(_: &Objects) {}

    pub(crate) async fn parts(objects: &Objects) -> Outcome<BTreeMap<String, String>> {
        empty_or_refused(objects).await
    }

    pub(crate) async fn feeds(objects: &Objects) -> Outcome<BTreeMap<String, String>> {
        empty_or_refused(objects).await
    }

    pub(crate) async fn remove_parts(objects: &Objects, _: &[String]) -> Outcome {
        empty_or_refused(objects).await
    }

    pub(crate) async fn delete_topic(objects: &Objects, _: &str) -> Outcome<bool> {
        empty_or_refused(objects).await
    }

    pub(crate) async fn expire_unused(
        objects: &Objects,
        _: &str,
        _: std::time::Duration,
    ) -> Outcome<usize> {
        empty_or_refused(objects).await
    }

    pub(crate) async fn served_namespaces(objects: &Objects) -> Outcome<Vec<String>> {
        empty_or_refused(objects).await
    }

    pub(crate) async fn keep_old_records(objects: &Objects, _: &[String]) -> Outcome {
        empty_or_refused(objects).await
    }

    pub(crate) async fn delete_records_below(
        objects: &Objects,
        _: Position,
    ) -> Outcome<Vec<(String, u64)>> {
        empty_or_refused(objects).await
    }

    async fn empty_or_refused<T: Default>(objects: &Objects) -> Outcome<T> {
        let all = objects.all().await?;
        if all.iter().any(|(_, it)| KINDS.contains(&it.kind.as_str())) {
            return Err(unsupported());
        }
        Ok(T::default())
    }
}
