//! Connections: frames in, answers out, in the order of the requests.

mod failover;
mod frames;
mod login;
mod sasl;

use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use futures_util::stream::{FuturesOrdered, Peekable};
use futures_util::{FutureExt, StreamExt};
use milonga_frontend_server::login::Peer;
use milonga_frontend_server::roles::RefusedClient;
use milonga_host::clock::DeadlineElapsed;
use milonga_host::{BoxFuture, Clock};
use milonga_objects::PlayError;
use milonga_objects::limits::PoolError;
use milonga_store::topics::records::codec::Malformed;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use self::failover::FailoverNotice;
use self::frames::{REQUEST_BYTES_MAX, RequestFrames};
use self::login::ConnectionLogin;
use crate::protocol::messages::cluster::{ApiVersionsRequest, ClientLibrary};
use crate::protocol::messages::records::ProduceRequest;
use crate::protocol::request::{ApiKey, RequestFrame, ResponseFrame};
use crate::service::access::Access;
use crate::service::options::IDLE_TIMEOUT;
use crate::service::requests::context::RequestContext;
use crate::service::requests::produce::{WriteAnswer, produce};
use crate::service::requests::{self, Answer};
use crate::service::services::Services;
use crate::service::user_quotas::Direction;
use crate::state::retries::ConnectionSequences;

/// Requests of one connection, and their bytes, that are written at the same time.
const WRITES_MAX: usize = 64;
const WRITING_BYTES_MAX: usize = 32 << 20;
/// Timeout for a client to read a response.
const SEND_MAX: Duration = Duration::from_secs(60);
/// Time between the refusal of a login and the end of its connection. kafka-python 3.0.12 drops a
/// response that it reads together with that end (`kafka/net/transport.py`).
const REFUSAL_LINGER: Duration = Duration::from_millis(500);

/// Reason why a connection was closed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The transport failed, or a request is too large.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The client does not read its responses.
    #[error("the client does not read its responses")]
    Stuck(#[from] DeadlineElapsed),
    /// Server certificates are valid only within the cluster.
    #[error(transparent)]
    Client(#[from] RefusedClient),
    /// The front end has lost or regained the log since the connection began. Clients connect
    /// again.
    #[error("the front end lost or regained contact with the log")]
    Outage,
    /// The machine of another front end is silent. Producers connect again, and fetch metadata.
    #[error("another front end has failed, and the client must look for new leaders")]
    Failover,
    /// A write without acknowledgement failed, with this error code of Kafka.
    #[error("a write with acks=0 failed with error {0}")]
    Refused(i16),
    /// A login is missing, has failed or has expired, or its user was removed.
    #[error("the client is not logged in")]
    NotLoggedIn,
    /// The client's login or rights cannot be checked now. Clients connect again.
    #[error("the client cannot be checked: {0}")]
    Unchecked(String),
    /// The user has all the connections that it may, or does not read its other responses.
    #[error(transparent)]
    OverLimit(#[from] PoolError),
    /// The client does not follow the protocol.
    #[error("{0}")]
    Malformed(String),
}

impl From<Malformed> for ConnectionError {
    fn from(error: Malformed) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl From<PlayError> for ConnectionError {
    fn from(error: PlayError) -> Self {
        Self::Unchecked(error.to_string())
    }
}

/// Serves the client at the address `host` until it ends the connection, or is locked out.
pub(super) fn serve_requests<'a>(
    services: &'a Services,
    peer: &'a Peer,
    reader: Box<dyn AsyncRead + Send + Unpin + 'a>,
    writer: Box<dyn AsyncWrite + Send + Unpin + 'a>,
    host: &'a str,
) -> BoxFuture<'a, Result<(), ConnectionError>> {
    Box::pin(async move {
        let login = ConnectionLogin::begin(services, peer).await?;
        let ended = login.until_ended();
        tokio::select! {
            biased;
            why = ended => Err(why),
            served = Box::pin(serve_frames(services, login, reader, writer, host)) => served,
        }
    })
}

async fn serve_frames(
    services: &Services,
    mut login: ConnectionLogin<'_>,
    reader: Box<dyn AsyncRead + Send + Unpin + '_>,
    mut writer: Box<dyn AsyncWrite + Send + Unpin + '_>,
    host: &str,
) -> Result<(), ConnectionError> {
    let clock = services.namespace.clock();
    let mut frames = RequestFrames::new(reader, &services.request_memory, clock).peekable();
    let mut library = None;
    let period = services.follower.online_period();
    let mut outages = services.follower.watch_outages();
    let mut failover = FailoverNotice::new(services);
    // Answers to writes. Other requests are served one at a time, as clients expect.
    let mut writes = FuturesOrdered::new();
    let mut writing_bytes = 0;
    let mut sequences = ConnectionSequences::default();
    let connection = services.shares.connect();

    loop {
        frames
            .get_mut()
            .set_sender(login.sender_kind(), login.account.clone());
        let frame = tokio::select! {
            biased;
            () = failover.until_due() => return Err(ConnectionError::Failover),
            Some((bytes, mut answer)) = writes.next() => {
                let next = std::pin::Pin::new(&mut frames).peek();
                if writes.is_empty() && failover.replaces_last_answer(services, next).await {
                    return Err(ConnectionError::Failover);
                }
                failover.add_hint(services, login.listener, &mut answer);
                writing_bytes -= bytes;
                send_write_answer(clock, &mut writer, answer).await?;
                continue;
            }
            // Close now, or the next request would be dropped, and the client may not retry it.
            _ = outages.changed(), if writes.is_empty() => return Err(ConnectionError::Outage),
            frame = clock.within(IDLE_TIMEOUT, frames.next()),
                if writes.len() < WRITES_MAX && writing_bytes < WRITING_BYTES_MAX => frame,
        };
        let Ok(Some(frame)) = frame else {
            return Ok(());
        };

        services.follower.note_request();
        let (frame, memory) = frame?;
        if login.expects_bare_message() {
            Box::pin(answer_bare_message(&mut login, &frame, &mut writer)).await?;
            continue;
        }

        let request = RequestFrame::parse(frame, host)?;
        let RequestFrame { header, bytes, .. } = request;
        if matches!(header.api, ApiKey::SaslHandshake | ApiKey::SaslAuthenticate) {
            writing_bytes -= finish_writes(clock, &mut writes, &mut writer).await?;
            Box::pin(answer_login(clock, &mut login, &request, &mut writer)).await?;
            continue;
        }

        let mut access = login.admit(header.api).await?;
        let client = login.client.principal.name().unwrap_or(host);
        if let Some(pause) = pause_for_quota(services, &access, client, header.api) {
            writing_bytes -= finish_writes(clock, &mut writes, &mut writer).await?;
            match Box::pin(await_quota(services, &login, pause, &request, &mut frames)).await? {
                Some(newest) => access = newest,
                None => return Ok(()),
            }
        }

        if !is_still_in(services, period, header.api).await {
            finish_writes(clock, &mut writes, &mut writer).await?;
            return Err(ConnectionError::Outage);
        }
        check_size(&request)?;

        library = library.or_else(|| named_library(&request));
        let context = RequestContext {
            services,
            access: &access,
            client: &login.client,
            may_send_secrets: login.may_send_secrets,
            listener: login.listener,
            client_id: &request.client_id,
            host,
            connection: connection.id,
            is_librdkafka: library == Some(ClientLibrary::Librdkafka),
        };

        if !may_overlap_writes(services, &login, &request) {
            writing_bytes -= finish_writes(clock, &mut writes, &mut writer).await?;
        }
        if header.api == ApiKey::Produce {
            // All its batches are queued behind those of earlier requests when this returns.
            let wait = services.user_quotas.charge_write(&access, client, bytes);
            let write = request.decode()?;
            failover.note_write(library, &write);
            let answer = produce(context, header, write, &mut sequences, wait).await;
            writing_bytes += bytes;
            writes.push_back(answer.map(move |answer| {
                drop(memory);
                (bytes, answer)
            }));
            continue;
        }

        let answer = tokio::select! {
            biased;
            answer = requests::answer(context, &request) => answer?,
            // A share fetch would lock records for a client that has left, and use up a delivery.
            () = until_client_left(&mut frames), if header.api == ApiKey::ShareFetch => return Ok(()),
        };
        drop((request, memory));
        send_if_current(services, &login, &mut writer, answer).await?;
    }
}

/// Only writes may be larger than the limit for all requests.
fn check_size(request: &RequestFrame) -> Result<(), Malformed> {
    if request.header.api != ApiKey::Produce && request.bytes > REQUEST_BYTES_MAX {
        return Err(Malformed("it has more than 16 MiB"));
    }
    Ok(())
}

/// True if a request may begin while earlier writes are in progress. Those would count twice in a
/// measurement of the user's bytes.
fn may_overlap_writes(
    services: &Services,
    login: &ConnectionLogin<'_>,
    next: &RequestFrame,
) -> bool {
    let account = login.account.as_ref();
    next.header.api == ApiKey::Produce && !services.limits.would_delay_records(account, next.bytes)
}

/// True if the `period` in which a connection began still lasts. Its request may have waited in the
/// socket while this process was suspended. Without the log, answers would name it as a leader.
async fn is_still_in(services: &Services, period: Option<u64>, api: ApiKey) -> bool {
    // These do no harm when they are late, and must not wait for the log.
    let is_harmless = matches!(
        api,
        ApiKey::ApiVersions
            | ApiKey::Fetch
            | ApiKey::Heartbeat
            | ApiKey::Metadata
            | ApiKey::FindCoordinator
            | ApiKey::ListOffsets
    );

    period.is_some()
        && (is_harmless || services.membership.renew_listing_lease().await)
        && services.follower.online_period() == period
}

fn named_library(request: &RequestFrame) -> Option<ClientLibrary> {
    if request.header.api != ApiKey::ApiVersions {
        return None;
    }
    request.decode::<ApiVersionsRequest>().ok()?.library()
}

/// Sends a response, unless the client was locked out or the log was lost meanwhile, or the user's
/// unsent responses are at their limit.
async fn send_if_current(
    services: &Services,
    login: &ConnectionLogin<'_>,
    writer: &mut Box<dyn AsyncWrite + Send + Unpin + '_>,
    Answer { response, memory }: Answer,
) -> Result<(), ConnectionError> {
    login.check_still_admitted()?;
    let namespace = &services.namespace;
    // Some requests fall back on this front end's copy if the log cannot be read.
    namespace
        .log()
        .check_current()
        .map_err(|_| ConnectionError::Outage)?;

    let (budget, account) = (&services.response_budget, login.account.as_ref());
    let bytes = response.rest.remaining();
    let _counted = match &memory {
        // A fetch has left out the batches that did not fit.
        Some(batches) => budget.force(account, bytes.saturating_sub(batches.amount() as usize)),
        None => budget.take(account, bytes)?,
    };
    send(namespace.clock(), writer, response).await
}

/// Sends the answers to all pending writes. Returns the bytes of their requests.
async fn finish_writes(
    clock: &Clock,
    writes: &mut FuturesOrdered<impl Future<Output = (usize, WriteAnswer)>>,
    writer: &mut Box<dyn AsyncWrite + Send + Unpin + '_>,
) -> Result<usize, ConnectionError> {
    let mut finished = 0;
    while let Some((bytes, answer)) = writes.next().await {
        finished += bytes;
        send_write_answer(clock, writer, answer).await?;
    }
    Ok(finished)
}

async fn answer_login(
    clock: &Clock,
    login: &mut ConnectionLogin<'_>,
    request: &RequestFrame,
    writer: &mut Box<dyn AsyncWrite + Send + Unpin + '_>,
) -> Result<(), ConnectionError> {
    let (response, may_go_on) = login.answer(request).await?;
    send(clock, writer, response).await?;
    if may_go_on {
        return Ok(());
    }
    clock.sleep(REFUSAL_LINGER).await;
    Err(ConnectionError::NotLoggedIn)
}

/// Answers a message of SASL in its oldest form, which has no place for an error.
async fn answer_bare_message(
    login: &mut ConnectionLogin<'_>,
    message: &[u8],
    writer: &mut Box<dyn AsyncWrite + Send + Unpin + '_>,
) -> Result<(), ConnectionError> {
    let response = login.authenticate(message).await?;
    if response.error_code != 0 {
        return Err(ConnectionError::NotLoggedIn);
    }
    let length = (response.auth_bytes.len() as u32).to_be_bytes();
    writer
        .write_all(&[&length[..], &response.auth_bytes].concat())
        .await?;
    Ok(writer.flush().await?)
}

/// The time until a client's earlier requests are within its quotas, if they are not (AUTH-19).
fn pause_for_quota(
    services: &Services,
    access: &Access,
    client: &str,
    api: ApiKey,
) -> Option<Duration> {
    let quotas = &services.user_quotas;
    let pause = match api {
        ApiKey::Produce => quotas.charge_write(access, client, 0),
        ApiKey::Fetch | ApiKey::ShareFetch => quotas.charge(access, Direction::Read, 0),
        _ => return None,
    };
    (!pause.is_zero()).then_some(pause)
}

/// Returns the permissions after the pause; none if the client has given up its wait for the
/// answer, since it then repeats the request.
async fn await_quota(
    services: &Services,
    login: &ConnectionLogin<'_>,
    pause: Duration,
    request: &RequestFrame,
    frames: &mut Peekable<RequestFrames<'_>>,
) -> Result<Option<Access>, ConnectionError> {
    tokio::select! {
        biased;
        () = services.namespace.clock().sleep(pause) => {}
        () = until_client_left(frames), if awaits_answer(request) => return Ok(None),
    }
    Ok(Some(services.logins.rights(&login.client).await?.into()))
}

/// Returns once the connection has ended with no further request before that.
async fn until_client_left(frames: &mut Peekable<RequestFrames<'_>>) {
    if let Some(Ok(_)) = std::pin::Pin::new(frames).peek().await {
        std::future::pending::<()>().await;
    }
}

/// False for a write with `acks=0`, whose client takes it for stored once it is sent.
fn awaits_answer(request: &RequestFrame) -> bool {
    request.header.api != ApiKey::Produce
        || request
            .decode::<ProduceRequest>()
            .is_ok_and(|write| write.acks != 0)
}

/// Sends the response to a write, if it has one.
async fn send_write_answer(
    clock: &Clock,
    writer: &mut Box<dyn AsyncWrite + Send + Unpin + '_>,
    answer: WriteAnswer,
) -> Result<(), ConnectionError> {
    let answer = answer.map_err(|error| {
        tracing::warn!(?error, "records that were sent with acks=0 are refused");
        ConnectionError::Refused(error.code())
    })?;
    let Some(response) = answer.map(|(header, it)| header.respond::<ProduceRequest>(&it)) else {
        return Ok(());
    };

    send(clock, writer, response).await
}

async fn send(
    clock: &Clock,
    writer: &mut Box<dyn AsyncWrite + Send + Unpin + '_>,
    response: ResponseFrame,
) -> Result<(), ConnectionError> {
    let mut head = BytesMut::with_capacity(8);
    head.put_u32(response.rest.remaining() as u32 + 4);
    head.put_i32(response.correlation_id);
    let mut whole = head.chain(response.rest);

    let write = async {
        writer.write_all_buf(&mut whole).await?;
        writer.flush().await
    };
    Ok(clock.within(SEND_MAX, write).await??)
}
