//! The client's side of the protocol, for all tests of requests.

use super::*;
use crate::protocol::messages::records::{ProducePartition, ProduceRequest};
use crate::protocol::request::Request;
use crate::protocol::schema::{Field, SharedBytes};
use crate::protocol::topic_id::KeyedPartitions;

/// Sends a request in a version, and decodes its response.
pub(super) async fn exchange<R: Request>(
    front: &Frontend,
    version: i16,
    request: R,
) -> R::Response {
    let answer = answer_frame(front, encode(version, &request));
    let answer = front.namespace().clock().within(SECOND * 60, answer).await;
    decode::<R>(version, answer.unwrap())
}

/// Sends a request in the newest version that is served.
pub(super) async fn ask<R: Request>(front: &Frontend, request: R) -> R::Response {
    exchange(front, *R::API.versions().end(), request).await
}

/// Like [`exchange`], over a connection, which the front end may close.
pub(super) async fn exchange_over<R: Request>(
    client: &mut DuplexStream,
    version: i16,
    request: &R,
) -> std::io::Result<R::Response> {
    let answer = send_frame(client, &encode(version, request)).await?;
    Ok(decode::<R>(version, answer))
}

/// Sends a body that was written field by field. Returns the response behind its throttle time.
pub(super) async fn call(front: &Frontend, api: ApiKey, version: i16, mut body: Writer) -> Reader {
    body.end();
    let answer = answer_frame(front, with_header(api, version, &body.finish())).await;
    let mut response = response_body(api, version, answer);
    response.i32().unwrap();
    response
}

/// The entries of a request that concerns one partition.
pub(super) fn only<P, const N: i16>(topic: &str, entry: P) -> Vec<KeyedPartitions<P, N>> {
    vec![KeyedPartitions {
        topic: topic.to_owned().into(),
        partitions: vec![entry],
    }]
}

/// Writes a batch, perhaps with a transactional id.
pub(super) fn write_request(
    id: Option<&str>,
    topic: &str,
    partition: i32,
    records: Bytes,
) -> ProduceRequest {
    let records = SharedBytes(records);
    ProduceRequest {
        transactional_id: id.map(str::to_owned),
        acks: -1,
        timeout_ms: 30_000,
        topics: only(topic, ProducePartition { partition, records }),
        ..Default::default()
    }
}

/// The frame of a request, without its length.
pub(super) fn encode<R: Request>(version: i16, request: &R) -> Bytes {
    let mut body = Writer::new(R::API.is_flexible(version));
    request.write(&mut body, version);
    with_header(R::API, version, &body.finish())
}

/// Decodes all that follows the correlation id of a response.
pub(super) fn decode<R: Request>(version: i16, answer: Bytes) -> R::Response {
    R::Response::read(&mut response_body(R::API, version, answer), version).unwrap()
}

pub(super) fn with_header(api: ApiKey, version: i16, body: &[u8]) -> Bytes {
    let mut head = Writer::default();
    head.i16(api as i16);
    head.i16(version);
    head.i32(0);
    head.nullable_string(Some("c"));
    if api.is_flexible(version) {
        head.i8(0);
    }
    [&head.finish(), body].concat().into()
}

/// Sends a frame over a connection. Returns all that follows the correlation id of the response.
pub(super) async fn send_frame(client: &mut DuplexStream, frame: &[u8]) -> std::io::Result<Bytes> {
    client.write_u32(frame.len().try_into().unwrap()).await?;
    client.write_all(frame).await?;
    Ok(Bytes::from(answer(client).await?).slice(4..))
}

pub(super) fn response_body(api: ApiKey, version: i16, answer: Bytes) -> Reader {
    let mut response = Reader::new(answer);
    response.set_flexible(api.is_flexible(version));
    if api != ApiKey::ApiVersions {
        response.end().unwrap();
    }
    response
}

/// Calls the handler, so that a test can stop it between two polls. Only writes need a connection.
fn answer_frame(front: &Frontend, frame: Bytes) -> BoxFuture<'_, Bytes> {
    Box::pin(async move {
        let request = RequestFrame::parse(frame.clone(), "h").unwrap();
        if request.header.api == ApiKey::Produce {
            return send_frame(&mut connection_to(front), &frame).await.unwrap();
        }
        let logins = &front.services.logins;
        let client = &logins.identify(&front.peer).await.unwrap();
        let access = &match front.peer.certificate {
            Some(_) => logins.rights(client).await.unwrap().into(),
            None => Access::Unrestricted,
        };
        let context = RequestContext {
            services: &front.services,
            access,
            client,
            may_send_secrets: front.peer.may_send_secrets,
            listener: front
                .services
                .membership
                .listener(front.peer.listener_name()),
            client_id: &request.client_id,
            host: "h",
            connection: 0,
            is_librdkafka: false,
        };
        let answer = requests::answer(context, &request).await;
        answer.unwrap().response.join_rest()
    })
}
