//! The permissions that each request needs. The operations and errors are those of Kafka 4.4.
//!
//! ```text
//! request ──▶ its rule ──permitted parts──▶ its handler ──▶ amendment ──▶ response
//!                 └────────────refused parts───────────────────┘
//! ```
//! A rule that refuses anything runs again on current copies, so a new grant holds at once.
//!
//! - AUTH-10 Every request has a rule. A forbidden name gets the same answer whether it exists or
//!   not, and listings leave it out.

mod cluster;
mod groups;
mod offsets;
mod topics;
mod transactions;

use milonga_store::topics::names::{ByTopic, TopicKey, TopicPartitions};

use crate::protocol::request::Request;
use crate::protocol::topic_id::KeyedPartitions;
use crate::service::access::Permission;
use crate::service::guard::AccessGuard;

/// A request with a rule. No other can be passed to a handler.
pub(crate) trait AccessRule: Request {
    /// Takes the forbidden parts out of the request.
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response>;

    /// Adds the reason to a refusal as a whole, if the response has a place for it.
    fn explain(_response: &mut Self::Response, _why: String) {}
}

/// The decision about a request with the response `T`.
pub(crate) enum Verdict<T> {
    Allowed,
    /// The handler is not called.
    Refused(T),
    /// The handler gets the rest of the request, and its response is amended.
    Amended(Amendment<T>),
}

/// Adds the refused parts to a response, or removes what the client may not see.
type Amendment<T> = Box<dyn FnOnce(&mut T, &AccessGuard<'_>) + Send>;

/// Declares rules that refuse a request as a whole, by the `error_code` of its response. After `=>`
/// comes the field for a message, if it has one.
macro_rules! all_or_nothing {
    ($($request:ty: |$it:pat_param, $guard:pat_param| $permission:expr $(=> $message:ident)?;)*) => {$(
        impl AccessRule for $request {
            fn screen(&mut self, $guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
                type Response = <$request as $crate::protocol::request::Request>::Response;
                let $it = &*self;
                match $permission {
                    Ok(()) => Verdict::Allowed,
                    Err(error) => Verdict::Refused(Response {
                        error_code: error.code(),
                        ..Default::default()
                    }),
                }
            }

            $(fn explain(response: &mut Self::Response, why: String) {
                response.$message = Some(why);
            })?
        }
    )*};
}
use all_or_nothing;

fn amend<T>(change: impl FnOnce(&mut T, &AccessGuard<'_>) + Send + 'static) -> Verdict<T> {
    Verdict::Amended(Box::new(change))
}

/// Takes the forbidden entries out of a list. Returns the answers that `refuse` makes of each and
/// its error code.
fn take<E, A>(
    entries: &mut Vec<E>,
    check: impl Fn(&E) -> Permission,
    refuse: impl Fn(E, i16) -> A,
) -> Vec<A> {
    let mut refused = vec![];
    for entry in std::mem::take(entries) {
        match check(&entry) {
            Ok(()) => entries.push(entry),
            Err(error) => refused.push(refuse(entry, error.code())),
        }
    }
    refused
}

/// Like [`take`], with an answer for each partition of a topic.
fn take_topics<P, A>(
    topics: &mut ByTopic<P>,
    check: impl Fn(&str) -> Permission,
    refuse: impl Fn(P, i16) -> A,
) -> ByTopic<A> {
    let refuse_all = |it: TopicPartitions<P>, code| TopicPartitions {
        name: it.name,
        partitions: it
            .partitions
            .into_iter()
            .map(|it| refuse(it, code))
            .collect(),
    };
    take(topics, |it| check(&it.name), refuse_all)
}

/// Like [`take_topics`], for topics that may be named by their ids.
fn take_keyed<P, A, const IDS_SINCE: i16>(
    topics: &mut Vec<KeyedPartitions<P, IDS_SINCE>>,
    check: impl Fn(&TopicKey) -> Permission,
    refuse: impl Fn(P, i16) -> A,
) -> Vec<KeyedPartitions<A, IDS_SINCE>> {
    let refuse_all = |it: KeyedPartitions<P, IDS_SINCE>, code| KeyedPartitions {
        topic: it.topic,
        partitions: it
            .partitions
            .into_iter()
            .map(|it| refuse(it, code))
            .collect(),
    };
    take(topics, |it| check(&it.topic), refuse_all)
}
