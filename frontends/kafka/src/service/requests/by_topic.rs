//! Walks over the partitions of a request. Responses list them in the same order.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream};
use milonga_store::topics::names::{ByTopic, TopicId, TopicPartitions};

/// Answers that [`answer_together`] awaits at a time.
pub(super) const CONCURRENT_ANSWERS_MAX: usize = 16;

/// All entries, each with the name of its topic.
pub(super) fn entries_in<P>(topics: &[TopicPartitions<P>]) -> impl Iterator<Item = (&str, &P)> {
    topics
        .iter()
        .flat_map(|topic| std::iter::repeat(topic.name.as_str()).zip(&topic.partitions))
}

/// Converts each entry.
pub(super) fn map_each<P, A>(
    topics: ByTopic<P>,
    mut convert: impl FnMut(&str, P) -> A,
) -> ByTopic<A> {
    let convert_topic = |TopicPartitions { name, partitions }| {
        let partitions = partitions
            .into_iter()
            .map(|entry| convert(&name, entry))
            .collect();
        TopicPartitions { name, partitions }
    };
    topics.into_iter().map(convert_topic).collect()
}

/// Awaits an answer for each entry, one after the other.
pub(super) async fn answer_each<P, F: Future>(
    topics: ByTopic<P>,
    mut answer: impl FnMut(&str, P) -> F,
) -> ByTopic<F::Output> {
    let mut answers = Vec::with_capacity(topics.len());
    for topic in topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for entry in topic.partitions {
            partitions.push(answer(&topic.name, entry).await);
        }
        answers.push(TopicPartitions {
            name: topic.name,
            partitions,
        });
    }
    answers
}

/// Like [`answer_each`], with several entries of a topic at a time.
pub(super) async fn answer_together<P, F: Future>(
    topics: ByTopic<P>,
    mut answer: impl FnMut(&str, P) -> F,
) -> ByTopic<F::Output> {
    let mut answers = Vec::with_capacity(topics.len());
    for TopicPartitions { name, partitions } in topics {
        let pending = stream::iter(partitions).map(|entry| answer(&name, entry));
        let partitions = pending.buffered(CONCURRENT_ANSWERS_MAX).collect().await;
        answers.push(TopicPartitions { name, partitions });
    }
    answers
}

/// Collects the entries of each topic.
pub(super) fn by_topic_id<P>(
    entries: impl Iterator<Item = (TopicId, P)>,
) -> BTreeMap<TopicId, Vec<P>> {
    let mut topics: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (topic, entry) in entries {
        topics.entry(topic).or_default().push(entry);
    }
    topics
}
