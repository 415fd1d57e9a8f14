//! Connections: frames in, answers out, in the order of the requests.

use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use milonga_frontend_server::roles::{RefusedClient, check_caller};
use milonga_host::clock::DeadlineElapsed;
use milonga_wire::Role;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::codec::{Decoder, FramedRead};

use crate::protocol::codec::Malformed;
use crate::protocol::messages::cluster::ApiVersionsRequest;
use crate::protocol::request::{ApiKey, RequestFrame, ResponseFrame};
use crate::service::access::Access;
use crate::service::options::{ChargeClient, IDLE_TIMEOUT};
use crate::service::requests;
use crate::service::requests::context::RequestContext;
use crate::service::requests::produce::{WriteAnswer, produce};
use crate::service::services::Services;
use crate::state::retries::ConnectionSequences;

/// Bytes of the largest request.
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// The same for a write, as in Kafka: some clients fill that by default.
const WRITE_BYTES_MAX: usize = 100 << 20;
/// Requests of one connection, and their bytes, that are written at the same time.
const WRITES_MAX: usize = 64;
const WRITING_BYTES_MAX: usize = 32 << 20;
/// Room that is reserved for the rest of a request, for each byte of it that has arrived.
const BUFFER_GROWTH: usize = 16;
/// Timeout for a client to read a response.
const SEND_MAX: Duration = Duration::from_secs(60);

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
    /// A write without acknowledgement failed, with this error code of Kafka.
    #[error("a write with acks=0 failed with error {0}")]
    Refused(i16),
    /// The client does not follow the protocol.
    #[error("{0}")]
    Malformed(String),
}

impl From<Malformed> for ConnectionError {
    fn from(error: Malformed) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// Serves the client at the address `host` until it ends the connection.
pub(super) async fn serve_requests(
    services: &Services,
    access: &Access,
    reader: Box<dyn AsyncRead + Send + Unpin + '_>,
    mut writer: Box<dyn AsyncWrite + Send + Unpin + '_>,
    host: &str,
) -> Result<(), ConnectionError> {
    check_caller(access.caller())?;
    let bytes_max = if access.may(Role::Writer) {
        WRITE_BYTES_MAX
    } else {
        REQUEST_BYTES_MAX
    };
    let mut frames = FramedRead::new(reader, FrameDecoder { bytes_max }).peekable();
    let clock = services.namespace.clock();
    let mut is_librdkafka = false;
    let period = services.follower.online_period();
    let mut outages = services.follower.watch_outages();
    // Answers to writes. Other requests are served one at a time, as clients expect.
    let mut writes = FuturesOrdered::new();
    let mut writing_bytes = 0;
    let mut quota = ClientQuota {
        charge: services.quota.as_ref(),
        client: access.caller().map_or(host, |caller| caller.name.as_str()),
        uncharged_bytes: 0,
    };
    let mut sequences = ConnectionSequences::default();
    let connection = services.shares.connect();
    loop {
        let wait = quota.charge();
        let frame = tokio::select! {
            biased;
            Some((bytes, answer)) = writes.next() => {
                writing_bytes -= bytes;
                clock.within(SEND_MAX, send(&mut writer, answer)).await??;
                continue;
            }
            // Ends it now: otherwise its next request is dropped, and may not be repeated.
            _ = outages.changed(), if writes.is_empty() => return Err(ConnectionError::Outage),
            () = clock.sleep(wait.unwrap_or_default()), if wait.is_some() => continue,
            frame = clock.within(IDLE_TIMEOUT, frames.next()),
                if wait.is_none()
                    && writes.len() < WRITES_MAX
                    && writing_bytes < WRITING_BYTES_MAX => frame,
        };
        let Ok(Some(frame)) = frame else {
            return Ok(());
        };
        services.follower.note_request();
        // The request may have waited in the socket while this process was suspended. Without
        // the log, answers would name this front end as a leader.
        if period.is_none() || services.follower.online_period() != period {
            while let Some((_, answer)) = writes.next().await {
                clock.within(SEND_MAX, send(&mut writer, answer)).await??;
            }
            return Err(ConnectionError::Outage);
        }
        let frame = frame?.freeze();
        let bytes = frame.len();
        let request = RequestFrame::parse(frame, host)?;
        let header = request.header;
        if header.api != ApiKey::Produce && bytes > REQUEST_BYTES_MAX {
            return Err(Malformed("it has more than 16 MiB").into());
        }
        if header.api == ApiKey::ApiVersions
            && let Ok(hello) = request.decode::<ApiVersionsRequest>()
        {
            is_librdkafka |= hello.names_librdkafka();
        }
        let context = RequestContext {
            services,
            access,
            client_id: &request.client_id,
            host,
            connection: connection.id,
            is_librdkafka,
        };
        if header.api == ApiKey::Produce {
            // All its batches are queued behind those of earlier requests when this returns.
            quota.uncharged_bytes += bytes as u64;
            let wait = quota.charge().unwrap_or_default();
            let answer = produce(context, header, request.decode()?, &mut sequences, wait).await;
            writing_bytes += bytes;
            writes.push_back(async move { (bytes, answer.await) });
            continue;
        }
        while let Some((bytes, answer)) = writes.next().await {
            writing_bytes -= bytes;
            clock.within(SEND_MAX, send(&mut writer, answer)).await??;
        }
        let answer = tokio::select! {
            biased;
            answer = requests::answer(context, &request) => answer?,
            // It would lock records for a client that has left, and so use up a delivery.
            None | Some(Err(_)) = std::pin::Pin::new(&mut frames).peek(),
                if header.api == ApiKey::ShareFetch => return Ok(()),
        };
        // Some requests fall back on this front end's copy if the log cannot be read.
        services
            .namespace
            .log()
            .check_current()
            .map_err(|_| ConnectionError::Outage)?;
        clock
            .within(SEND_MAX, send(&mut writer, Ok(Some(answer.response))))
            .await??;
    }
}

/// Splits off requests behind their lengths. Tokio's own decoder would reserve all that a length
/// announces (KAFKA-1).
struct FrameDecoder {
    bytes_max: usize,
}

impl Decoder for FrameDecoder {
    type Item = BytesMut;
    type Error = std::io::Error;

    fn decode(&mut self, received: &mut BytesMut) -> std::io::Result<Option<BytesMut>> {
        let Some((length, rest)) = received.split_first_chunk() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if length > self.bytes_max {
            let why = format!(
                "a request has {length} bytes; the limit is {}",
                self.bytes_max
            );
            return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, why));
        }
        let missing = length.saturating_sub(rest.len());
        if missing == 0 {
            received.advance(size_of::<u32>());
            return Ok(Some(received.split_to(length)));
        }
        if received.len() == received.capacity() {
            received.reserve(missing.min(BUFFER_GROWTH * received.len()));
        }
        Ok(None)
    }
}

/// The write quota of the client of a connection.
struct ClientQuota<'a> {
    charge: Option<&'a ChargeClient>,
    /// The name in the client's certificate, or else its address.
    client: &'a str,
    uncharged_bytes: u64,
}

impl ClientQuota<'_> {
    /// Charges the client for the bytes that it has written. Returns the time that it has to wait
    /// if it cannot be charged yet.
    fn charge(&mut self) -> Option<Duration> {
        let wait = self
            .charge
            .filter(|_| self.uncharged_bytes > 0)
            .and_then(|charge| charge(self.client, self.uncharged_bytes));
        if wait.is_none() {
            self.uncharged_bytes = 0;
        }
        wait
    }
}

/// Sends an answer, if there is one.
async fn send(
    writer: &mut Box<dyn AsyncWrite + Send + Unpin + '_>,
    answer: WriteAnswer,
) -> Result<(), ConnectionError> {
    let answer = answer.map_err(|error| {
        tracing::warn!(?error, "records that were sent with acks=0 are refused");
        ConnectionError::Refused(error.code())
    })?;
    if let Some(ResponseFrame {
        correlation_id,
        rest,
    }) = answer
    {
        let mut head = BytesMut::with_capacity(8);
        head.put_u32(rest.remaining() as u32 + 4);
        head.put_i32(correlation_id);
        let mut whole = head.chain(rest);
        writer.write_all_buf(&mut whole).await?;
        writer.flush().await?;
    }
    Ok(())
}
