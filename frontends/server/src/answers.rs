//! Counts the answers over HTTP that a user has not read yet.
//!
//! - BODY-2 The large answers that wait for one user stay within its limit, apart from a single
//!   one. A further one is dropped, and a stream that would send one ends.
//!
//! The HTTP library keeps the bytes of an answer after it has dropped the body. So each part of the
//! body carries its share of the memory.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::Json;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use http_body::{Frame, SizeHint};
use milonga_objects::limits::{Account, Hold, LivePool, PoolError};
use serde_json::json;

use crate::login::Peer;
use crate::request_memory::SMALL_BYTES;

const GRPC: &str = "application/grpc";
/// gRPC's `RESOURCE_EXHAUSTED`, and `UNAVAILABLE`, after which clients resume a watch.
const EXHAUSTED: HeaderValue = HeaderValue::from_static("8");
const UNAVAILABLE: HeaderValue = HeaderValue::from_static("14");

/// An extension of a response: the memory that its body holds from the start, although it is
/// encoded in parts.
#[derive(Clone, Copy, Debug)]
pub struct AnswerBytes(pub usize);

/// Counts a response for the user of its connection, or replaces it by a refusal. A request that
/// `may_write` is told that its outcome is unknown.
pub(crate) fn count_answer(peer: &Peer, response: Response, may_write: bool) -> Response {
    let Some((seat, account)) = peer.seat.as_ref().and_then(|it| Some((it, it.user()?))) else {
        return response;
    };

    let kind = response.headers().get(header::CONTENT_TYPE);
    let is_grpc = kind.is_some_and(|it| it.as_bytes().starts_with(GRPC.as_bytes()));
    let announced = response
        .extensions()
        .get()
        .map(|AnswerBytes(it)| *it as u64);
    let bytes = announced.unwrap_or(response.body().size_hint().lower());
    let whole = match take_large(&seat.pools.answers, &account, bytes) {
        Ok(whole) => whole,
        Err(refusal) => return refuse(&refusal, is_grpc, may_write),
    };

    response.map(|body| {
        Body::new(CountedBody {
            body,
            is_grpc,
            whole,
            _call: seat.pools.requests.force(Some(&account), 1),
            memory: seat.pools.answers.clone(),
            account,
        })
    })
}

struct CountedBody {
    body: Body,
    is_grpc: bool,
    /// The memory of all parts, if their size was known at the start.
    whole: Option<Arc<Hold>>,
    _call: Hold,
    memory: LivePool,
    account: Account,
}

struct CountedPart {
    bytes: Bytes,
    _memory: Arc<Hold>,
}

impl AsRef<[u8]> for CountedPart {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        Poll::Ready(frame.map(|frame| self.count(frame?)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl CountedBody {
    fn count(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, axum::Error> {
        let bytes = frame.data_ref().map_or(0, Bytes::len) as u64;
        let taken = match &self.whole {
            Some(whole) => Ok(Some(Arc::clone(whole))),
            None => take_large(&self.memory, &self.account, bytes),
        };

        match taken {
            Ok(None) => Ok(frame),
            Ok(Some(memory)) => Ok(frame.map_data(|bytes| {
                Bytes::from_owner(CountedPart {
                    bytes,
                    _memory: memory,
                })
            })),
            Err(refusal) => {
                self.body = Body::empty();
                if !self.is_grpc {
                    return Err(axum::Error::new(refusal));
                }
                Ok(Frame::trailers(grpc_status(
                    UNAVAILABLE,
                    &refusal.to_string(),
                )))
            }
        }
    }
}

fn take_large(
    pool: &LivePool,
    account: &Account,
    bytes: u64,
) -> Result<Option<Arc<Hold>>, PoolError> {
    if bytes <= SMALL_BYTES as u64 {
        return Ok(None);
    }
    Ok(Some(Arc::new(pool.take(Some(account), bytes)?)))
}

fn refuse(refusal: &PoolError, is_grpc: bool, may_write: bool) -> Response {
    let (status, why) = if may_write {
        let why = format!("the answer was dropped, and a write may have taken place: {refusal}");
        (StatusCode::GATEWAY_TIMEOUT, why)
    } else {
        (StatusCode::TOO_MANY_REQUESTS, refusal.to_string())
    };

    if is_grpc {
        let kind = [(header::CONTENT_TYPE, GRPC)];
        return (kind, grpc_status(EXHAUSTED, &why)).into_response();
    }
    (status, Json(json!({"error": why}))).into_response()
}

fn grpc_status(code: HeaderValue, why: &str) -> HeaderMap {
    // The name of a user may have any characters.
    let why = percent_encoding::utf8_percent_encode(why, percent_encoding::NON_ALPHANUMERIC);
    let mut status = HeaderMap::new();
    status.insert("grpc-status", code);
    if let Ok(why) = HeaderValue::try_from(why.to_string()) {
        status.insert("grpc-message", why);
    }
    status
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::stream::iter;
    use http_body_util::BodyExt;
    use milonga_objects::limits::Limit;
    use milonga_objects::users::{AccessPolicy, PolicyChange};
    use milonga_wire::Position;

    use super::*;
    use crate::login::{Principal, Rights, ServedData, UserLogin};
    use crate::seat::{CallPools, ConnectionSeat};

    const MEBIBYTE: usize = 1 << 20;

    fn connect(pools: &CallPools, user: &str) -> (Peer, Rights) {
        let connections = LivePool::new(Limit::Connections, 100);
        let peer = Peer {
            seat: Some(Arc::new(
                ConnectionSeat::take(&connections, pools, None).unwrap(),
            )),
            ..Peer::LOCAL
        };
        let mut policy = AccessPolicy::default();
        let added = policy.apply(Position::FIRST, PolicyChange::EnsureUser(user.into()));
        added.unwrap();

        let client = peer.client(Principal::User(UserLogin::of_first(user)));
        let rights = Rights::new(policy.into(), client, ServedData::Streams.into(), true);
        peer.assign(&rights).unwrap();
        (peer, rights)
    }

    /// BODY-2.
    #[tokio::test]
    async fn unread_answers_of_one_user_leave_room_for_those_of_another() {
        let pools = CallPools::new(8 * MEBIBYTE);
        let [(ann, _), (bob, _)] = ["ann", "bob"].map(|it| connect(&pools, it));
        let answer =
            |peer, writes| count_answer(peer, vec![0_u8; MEBIBYTE].into_response(), writes);

        // As in the HTTP library, only the bytes stay.
        let mut unsent = vec![];
        for _ in 0..6 {
            unsent.push(answer(&ann, false).into_body().frame().await);
        }

        assert_eq!(answer(&ann, false).status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(answer(&ann, true).status(), StatusCode::GATEWAY_TIMEOUT);
        assert_eq!(answer(&bob, false).status(), StatusCode::OK);
        unsent.pop();
        assert_eq!(answer(&ann, false).status(), StatusCode::OK);
    }

    /// BODY-2.
    #[tokio::test]
    async fn a_stream_ends_with_a_status_that_names_the_limit() {
        let (ann, _) = connect(&CallPools::new(4 * MEBIBYTE), "ann");
        let messages = (0..9).map(|_| Ok::<_, Infallible>(vec![0_u8; MEBIBYTE]));
        let stream = (
            [(header::CONTENT_TYPE, GRPC)],
            Body::from_stream(iter(messages)),
        );

        let body = count_answer(&ann, stream.into_response(), true).into_body();
        let whole = body.collect().await.unwrap();

        let trailers = whole.trailers().unwrap().clone();
        assert_eq!(whole.to_bytes().len(), 3 * MEBIBYTE);
        assert_eq!(trailers["grpc-status"], UNAVAILABLE);
        let why = trailers["grpc-message"].to_str().unwrap();
        assert!(why.contains("answer%2Dmemory"), "{why}");
    }

    /// A call that has been answered may still send for hours.
    #[test]
    fn open_streams_count_against_further_calls() {
        let pools = CallPools::new(4 * crate::seat::REQUEST_BYTES);
        let (ann, rights) = connect(&pools, "ann");

        let open = [(); 3].map(|()| count_answer(&ann, ().into_response(), false));

        let refusal = ann.begin_call(&rights, 0).unwrap_err().to_string();
        assert!(refusal.contains("`requests`"), "{refusal}");
        drop(open);
        assert!(ann.begin_call(&rights, 0).is_ok());
    }
}
