//! gRPC calls with one request and one answer, straight on HTTP/2. With a complete client, half of
//! the machine would be busy with the measurement.

use anyhow::{Context, Result, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::uri::{Authority, Parts, PathAndQuery, Scheme};
use http::{HeaderValue, Request, Uri, header};
use prost::Message;
use tokio::net::TcpStream;

const PREFIX_BYTES: usize = 5;

/// A connection for unary calls.
pub(super) struct UnaryConnection {
    server: Authority,
    requests: SendRequest<Bytes>,
}

impl UnaryConnection {
    /// Connects to `server`, an address with a port.
    pub(super) async fn open(server: &str) -> Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        // Half of it may be the overhead of small answers that were not read yet.
        let (requests, connection) = h2::client::Builder::new()
            .initial_connection_window_size(16 << 20)
            .handshake(stream)
            .await?;
        tokio::spawn(connection);
        let server = server.parse()?;
        Ok(Self { server, requests })
    }

    pub(super) async fn call<A, B>(&self, path: &'static str, message: &A) -> Result<B>
    where
        A: Message,
        B: Message + Default,
    {
        let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.encoded_len());
        framed.put_u8(0);
        framed.put_u32(u32::try_from(message.encoded_len())?);
        message.encode(&mut framed)?;
        let mut uri = Parts::default();
        uri.scheme = Some(Scheme::HTTP);
        uri.authority = Some(self.server.clone());
        uri.path_and_query = Some(PathAndQuery::from_static(path));
        let kind = HeaderValue::from_static("application/grpc");
        let request = Request::post(Uri::from_parts(uri)?)
            .header(header::CONTENT_TYPE, kind)
            .header(header::TE, HeaderValue::from_static("trailers"))
            .body(())?;
        let mut requests = self.requests.clone().ready().await?;
        let (response, mut body) = requests.send_request(request, false)?;
        body.send_data(framed.freeze(), true)?;
        let response = response.await?;
        let early_status = response.headers().get("grpc-status").cloned();
        let mut body = response.into_body();
        let mut answer = BytesMut::new();
        while let Some(data) = body.data().await {
            let data = data?;
            body.flow_control().release_capacity(data.len())?;
            answer.extend_from_slice(&data);
        }
        let trailers = body.trailers().await?.unwrap_or_default();
        let status = trailers.get("grpc-status").cloned().or(early_status);
        let status = status.context("an answer without a status")?;
        ensure!(status == "0", "{path}: status {status:?}, {trailers:?}");
        ensure!(answer.len() >= PREFIX_BYTES, "an answer without a message");
        Ok(B::decode(answer.split_off(PREFIX_BYTES))?)
    }
}
