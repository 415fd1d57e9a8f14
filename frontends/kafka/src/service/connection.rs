//! Connections: frames in, answers out, in the order of the requests.

use std::time::Duration;

use bytes::{BufMut, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use milonga_host::BoxFuture;
use milonga_host::clock::DeadlineElapsed;
use milonga_wire::Role;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use crate::protocol::codec::Malformed;
use crate::service::frontend::Frontend;
use crate::service::requests::{self, ClientRequest, WriteAnswer};
use crate::state::retries::ConnectionSequences;

/// Bytes of the largest request.
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// The same for a write, as in Kafka: some clients fill that by default.
const WRITE_BYTES_MAX: usize = 100 << 20;
/// Requests of one connection, and their bytes, that are written at the same time.
const WRITES_MAX: usize = 64;
const WRITING_BYTES_MAX: usize = 32 << 20;
/// Timeout for a client to read a response.
const SEND_MAX: Duration = Duration::from_secs(60);
/// Time after which a connection without requests ends, as in Kafka.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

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
    #[error("a server's certificate is not for clients; issue one with `--role reader`")]
    ServerCertificate,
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

impl Frontend {
    /// Serves one client until it ends the connection. `host` is its address, for lists of group
    /// members.
    ///
    /// # Errors
    /// [`ConnectionError`].
    pub fn serve<'a, S>(
        &'a self,
        stream: S,
        host: &'a str,
    ) -> BoxFuture<'a, Result<(), ConnectionError>>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'a,
    {
        let (reader, writer) = tokio::io::split(stream);
        let (reader, writer) = (Box::new(reader), Box::new(writer));
        Box::pin(self.serve_requests(reader, writer, host))
    }

    async fn serve_requests(
        &self,
        reader: Box<dyn AsyncRead + Send + Unpin + '_>,
        mut writer: Box<dyn AsyncWrite + Send + Unpin + '_>,
        host: &str,
    ) -> Result<(), ConnectionError> {
        if !self.may(Role::Reader) {
            return Err(ConnectionError::ServerCertificate);
        }
        let bytes_max = if self.may(Role::Writer) {
            WRITE_BYTES_MAX
        } else {
            REQUEST_BYTES_MAX
        };
        let codec = LengthDelimitedCodec::builder()
            .max_frame_length(bytes_max)
            .new_codec();
        let mut frames = FramedRead::new(reader, codec);
        let clock = &self.log().host().clock;
        let (mut is_librdkafka, period) = (false, self.online_period());
        let mut outages = self.shared.outages.subscribe();
        // Answers to writes. Other requests are served one at a time, as clients expect.
        let (mut writes, mut writing_bytes) = (FuturesOrdered::new(), 0);
        // Written, but not charged to the client's quota yet.
        let mut uncharged = 0;
        let mut sequences = ConnectionSequences::default();
        loop {
            let wait = self.charge(host, &mut uncharged);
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
            // The request may have waited in the socket while this process was suspended. Without
            // the log, answers would name this front end as a leader.
            if period.is_none() || self.online_period() != period {
                while let Some((_, answer)) = writes.next().await {
                    clock.within(SEND_MAX, send(&mut writer, answer)).await??;
                }
                return Err(ConnectionError::Outage);
            }
            let frame = frame?.freeze();
            let bytes = frame.len();
            let mut request = ClientRequest::parse(frame, host)?;
            is_librdkafka |= request.names_librdkafka();
            request.is_librdkafka = is_librdkafka;
            if request.is_produce() {
                // All its batches are queued behind those of earlier requests when this returns.
                uncharged += bytes as u64;
                let wait = self.charge(host, &mut uncharged).unwrap_or_default();
                let answer = self.produce(&mut request, &mut sequences, wait).await?;
                writing_bytes += bytes;
                writes.push_back(async move { (bytes, answer.await) });
                continue;
            }
            if bytes > REQUEST_BYTES_MAX {
                return Err(Malformed("it has more than 16 MiB").into());
            }
            while let Some((bytes, answer)) = writes.next().await {
                writing_bytes -= bytes;
                clock.within(SEND_MAX, send(&mut writer, answer)).await??;
            }
            let answer = requests::answer(self, &mut request).await?;
            // Some requests fall back on this front end's copy if the log cannot be read.
            self.log()
                .check_current()
                .map_err(|_| ConnectionError::Outage)?;
            clock
                .within(SEND_MAX, send(&mut writer, Ok(Some(answer))))
                .await??;
        }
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
    if let Some((correlation, body)) = answer {
        let mut head = BytesMut::with_capacity(8);
        head.put_u32(body.len() as u32 + 4);
        head.put_i32(correlation);
        let mut whole = bytes::Buf::chain(head, body);
        writer.write_all_buf(&mut whole).await?;
        writer.flush().await?;
    }
    Ok(())
}
