//! Large answers to `Range`, encoded in parts as the client reads them. Pure.
//!
//! The keys of an answer share their bytes with the keyspace. Encoded at once, they would take a
//! copy of the range for each client, and clients tend to list at the same moment.

use std::any::Any;
use std::iter::{from_fn, once};

use bytes::Bytes;
use prost::Message;
use serde::Serialize;

use crate::protocol::{KeyValue, RangeResponse};

/// Bytes of keys and values after which a part ends.
pub(crate) const PART_BYTES: usize = 256 << 10;
const PLAIN: &str = "a message has no maps, and memory is all that a vector needs";

/// The keys of an answer that needs more than one part.
pub(crate) struct LargeRange(Vec<KeyValue>);

impl LargeRange {
    /// Takes the keys out of `answer`, if that is a large range.
    pub(crate) fn take_from(answer: &mut dyn Any) -> Option<Self> {
        let kvs = &mut answer.downcast_mut::<RangeResponse>()?.kvs;
        (first_part_len(kvs) < kvs.len()).then(|| Self(std::mem::take(kvs)))
    }

    /// The bytes that follow the rest of the answer. Protobuf joins the lists of consecutive
    /// messages.
    pub(crate) fn into_protobuf(self) -> impl Iterator<Item = Bytes> {
        self.into_parts().map(|kvs| {
            let part = RangeResponse {
                kvs,
                ..RangeResponse::default()
            };
            part.encode_to_vec().into()
        })
    }

    /// The whole answer as JSON. `rest` has its other fields, of which the count is never left out.
    pub(crate) fn into_json<M: Serialize>(
        self,
        rest: &M,
    ) -> impl Iterator<Item = Vec<u8>> + use<M> {
        let mut start = serde_json::to_vec(rest).expect(PLAIN);
        start.pop();
        start.extend(br#","kvs":"#);
        let parts = self.into_parts().enumerate().map(|(number, kvs)| {
            // All parts share one pair of brackets.
            let mut list = serde_json::to_vec(&kvs).expect(PLAIN);
            list.pop();
            list[0] = if number == 0 { b'[' } else { b',' };
            list
        });
        once(start).chain(parts).chain([b"]}".to_vec()])
    }

    fn into_parts(self) -> impl Iterator<Item = Vec<KeyValue>> {
        let mut rest = self.0.into_iter();
        from_fn(move || {
            let count = first_part_len(rest.as_slice());
            (count > 0).then(|| rest.by_ref().take(count).collect())
        })
    }
}

fn first_part_len(kvs: &[KeyValue]) -> usize {
    let mut bytes = 0;
    let last = kvs.iter().position(|kv| {
        bytes += kv.key.len() + kv.value.len();
        bytes >= PART_BYTES
    });
    last.map_or(kvs.len(), |last| last + 1)
}
