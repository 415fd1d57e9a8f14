//! A range that is read in steps, for `RangeStream` and checksums.
//!
//! The keyspace may change between two steps. The cursor holds no part of it but one message.
//!
//! - ETCD-14 The messages of a range stream, merged, are the answer of `Range` at one revision, or
//!   the stream ends with an error.
//! - ETCD-15 A step examines a bounded number of keys, and a message has a bounded size unless it
//!   has only one key.

use bytes::Bytes;
use prost::Message;

use super::versions::walk::StepBudget;
use super::{KeyRange, Keyspace};
use crate::keys::error::EtcdError;
use crate::keys::messages::{KeyValue, RangeRequest, RangeResponse, ResponseHeader};

/// Bytes of a message, encoded or not. gRPC's libraries accept 4 MiB by default.
const MESSAGE_BYTES_MAX: usize = 3 << 19;
/// Keys, existing or deleted, that are examined before other tasks run.
const EXAMINED_AT_ONCE: usize = 4_096;

/// The position of a range stream, and the keys of its next message.
#[derive(Debug)]
pub struct RangeCursor {
    /// The keys that were not examined yet.
    rest: KeyRange,
    /// The revision that is read.
    revision: i64,
    /// The newest revision when the stream began.
    header_revision: i64,
    /// Number of keys to send. Later ones are only counted.
    limit: i64,
    keys_only: bool,
    count: i64,
    unsent: Vec<KeyValue>,
    unsent_bytes: usize,
}

/// The result of [`RangeCursor::advance`].
#[derive(Debug, PartialEq)]
pub enum RangeProgress {
    /// No message is complete. Let other tasks run, and advance again.
    Paused,
    /// A message with keys alone. More keys follow.
    Part(RangeResponse),
    /// The last message. It has keys unless the whole answer has none.
    Last(RangeResponse),
}

impl RangeCursor {
    /// Fixes the revision of a request that has passed `check::range_stream`.
    ///
    /// # Errors
    /// Those of [`Keyspace::check_revision`].
    pub fn begin(keyspace: &Keyspace, request: &RangeRequest) -> Result<Self, EtcdError> {
        keyspace.check_revision(request.revision)?;
        let positive = |number: i64| (number > 0).then_some(number);
        let limit = positive(request.limit).unwrap_or(i64::MAX);
        Ok(Self {
            rest: KeyRange::new(&request.key, &request.range_end),
            revision: positive(request.revision).unwrap_or(keyspace.revision),
            header_revision: keyspace.revision,
            limit: if request.count_only { 0 } else { limit },
            keys_only: request.keys_only,
            count: 0,
            unsent: vec![],
            unsent_bytes: 0,
        })
    }

    /// Examines the next keys. Fails once the revision is compacted.
    ///
    /// # Errors
    /// Those of [`Keyspace::check_revision`].
    pub fn advance(&mut self, keyspace: &Keyspace) -> Result<RangeProgress, EtcdError> {
        keyspace.check_revision(self.revision)?;

        let mut budget = StepBudget(EXAMINED_AT_ONCE);
        for (key, found) in keyspace.versions.scan(&self.rest, self.revision) {
            if budget.is_spent() {
                self.rest.skip_to(&key);
                return Ok(RangeProgress::Paused);
            }
            budget.pass_key();
            let Some(version) = found.filter(|last| last.head.content.is_some()) else {
                continue;
            };

            if self.count < self.limit {
                let kv = if self.keys_only {
                    version.head.with_value(Bytes::new()).into_kv(&key)
                } else {
                    budget.read(&version);
                    keyspace.kv(&key, &version)
                };
                if !self.add(kv) {
                    self.rest.skip_to(&key);
                    return Ok(RangeProgress::Part(self.take_message()));
                }
            }
            self.count += 1;
        }

        Ok(RangeProgress::Last(RangeResponse {
            header: Some(ResponseHeader {
                revision: self.header_revision,
                ..ResponseHeader::default()
            }),
            more: self.limit > 0 && self.count > self.limit,
            count: self.count,
            ..self.take_message()
        }))
    }

    /// Adds a key to the next message. Returns false if that is full.
    fn add(&mut self, kv: KeyValue) -> bool {
        let bytes = self.unsent_bytes + size_of::<KeyValue>() + kv.encoded_len();
        if bytes > MESSAGE_BYTES_MAX && !self.unsent.is_empty() {
            return false;
        }
        self.unsent_bytes = bytes;
        self.unsent.push(kv);
        true
    }

    fn take_message(&mut self) -> RangeResponse {
        self.unsent_bytes = 0;
        RangeResponse {
            kvs: std::mem::take(&mut self.unsent),
            ..RangeResponse::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use milonga_objects::Object;
    use milonga_wire::Position;

    use super::*;
    use crate::keys::keyspace::KeyspaceUpdate;

    fn key(number: usize) -> Bytes {
        format!("{number:05}").into()
    }

    /// Has the keys at revision 2.
    fn filled(keys: usize, value_bytes: usize) -> Keyspace {
        let mut keyspace = Keyspace::default();
        for number in 0..keys {
            keyspace.put_key(&key(number), vec![7; value_bytes].into(), None);
        }
        keyspace.finish_revision();
        keyspace
    }

    fn everything() -> RangeRequest {
        RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            ..RangeRequest::default()
        }
    }

    /// All messages of a stream. `between` runs after each step.
    fn messages(
        keyspace: &mut Keyspace,
        request: &RangeRequest,
        mut between: impl FnMut(&mut Keyspace),
    ) -> Vec<RangeResponse> {
        let mut cursor = RangeCursor::begin(keyspace, request).unwrap();
        let mut all = vec![];
        for _ in 0..100 {
            match cursor.advance(keyspace).unwrap() {
                RangeProgress::Paused => {}
                RangeProgress::Part(part) => all.push(part),
                RangeProgress::Last(last) => return [all, vec![last]].concat(),
            }
            between(keyspace);
        }
        panic!("the stream does not end");
    }

    fn merged(messages: &[RangeResponse]) -> RangeResponse {
        let encoded = messages.iter().flat_map(Message::encode_to_vec);
        RangeResponse::decode(encoded.collect::<Bytes>()).unwrap()
    }

    /// ETCD-14. As in etcd 3.7.4, only the last message has more than keys.
    #[test]
    fn the_merged_messages_are_the_answer_of_a_range() {
        let keys = EXAMINED_AT_ONCE + 2;
        let mut keyspace = filled(keys, 400);
        keyspace.delete_key(&key(1));
        keyspace.finish_revision();
        let all = i64::try_from(keys).unwrap();
        for (limit, revision, keys_only, count_only) in [
            (0, 0, false, false),
            (-1, 2, false, false),
            (1, 0, false, false),
            (all - 1, 0, true, false),
            (all - 1, 2, false, false),
            (5, 0, false, true),
            (0, 1, false, false),
        ] {
            let request = RangeRequest {
                limit,
                revision,
                keys_only,
                count_only,
                ..everything()
            };

            let sent = messages(&mut keyspace, &request, |_| {});

            let expected = keyspace.range(&request).unwrap();
            assert!(merged(&sent) == expected, "{request:?}");
            let (last, parts) = sent.split_last().unwrap();
            assert_eq!(last.kvs.is_empty(), expected.kvs.is_empty());
            for part in parts {
                assert_eq!((part.header, part.count, part.more), (None, 0, false));
            }
        }
    }

    /// ETCD-14. With revision -1, etcd 3.7.4 reads each message at the newest revision.
    #[test]
    fn writes_between_the_steps_do_not_show() {
        for revision in [0, -1] {
            let mut keyspace = filled(5, MESSAGE_BYTES_MAX / 3);
            let request = RangeRequest {
                revision,
                ..everything()
            };
            let expected = keyspace.range(&request).unwrap();

            let sent = messages(&mut keyspace, &request, |keyspace| {
                keyspace.put_key(&key(3), "new".into(), None);
                keyspace.put_key(&key(9), "new".into(), None);
                keyspace.delete_key(&key(4));
                keyspace.finish_revision();
            });

            assert_eq!(sent.len(), 3);
            assert!(merged(&sent) == expected);
        }
    }

    /// ETCD-15. etcd 3.7.4 sizes a message by the one before, and can send 30 MB.
    #[test]
    fn a_message_is_bounded_unless_it_has_one_key() {
        let mut keyspace = filled(100, 1);
        for (number, bytes) in [(50, MESSAGE_BYTES_MAX), (60, 1 << 20), (70, 1 << 20)] {
            keyspace.put_key(&key(number), vec![7; bytes].into(), None);
        }
        keyspace.finish_revision();

        let sent = messages(&mut keyspace, &everything(), |_| {});

        let shape = |it: &RangeResponse| (it.kvs.len(), it.encoded_len() <= MESSAGE_BYTES_MAX);
        let shapes: Vec<_> = sent.iter().map(shape).collect();
        assert_eq!(shapes, [(50, true), (1, false), (19, true), (30, true)]);
    }

    /// ETCD-15. A scan passes deleted keys until they are compacted.
    #[test]
    fn deleted_keys_count_for_the_length_of_a_step() {
        let mut keyspace = filled(EXAMINED_AT_ONCE + 1, 0);
        (0..=EXAMINED_AT_ONCE).for_each(|number| keyspace.delete_key(&key(number)));
        keyspace.finish_revision();
        let mut cursor = RangeCursor::begin(&keyspace, &everything()).unwrap();

        assert_eq!(cursor.advance(&keyspace), Ok(RangeProgress::Paused));
    }

    /// ETCD-14.
    #[test]
    fn only_a_compaction_above_its_revision_ends_a_stream() {
        let mut keyspace = filled(3, MESSAGE_BYTES_MAX / 2);
        let mut cursor = RangeCursor::begin(&keyspace, &everything()).unwrap();
        keyspace.delete_key(&key(2));
        keyspace.finish_revision();

        let errors = [2, 3].map(|revision| {
            keyspace.apply(Position(0), KeyspaceUpdate::Compact { revision });
            cursor.advance(&keyspace).err()
        });

        assert_eq!(errors, [None, Some(EtcdError::Compacted)]);
    }
}
