//! Reads the messages of a gRPC stream, within the memory for requests (BODY-1).
//!
//! tonic's decoder would wait for the rest of a message forever, and keep a buffer of the largest
//! message's size until the stream ends.

use axum::body::Body;
use bytes::{Buf, Bytes};
use futures_util::stream::{StreamExt, try_unfold};
use milonga_frontend_server::request_memory::{BodyError, MemoryShare, RequestMemory, SMALL_BYTES};
use milonga_host::Tasks;
use milonga_store::keys::limits::DecodeLimits;
use prost::Message;
use tokio::sync::oneshot;
use tonic::Status;

use super::streams::Messages;
use super::unary::{PREFIX_BYTES, decode_message, status_of};

/// The messages in `body`, up to the first error. Pauses between messages have no timeout.
pub(super) fn read_messages<M: Message + Default + 'static>(
    tasks: &Tasks,
    memory: &RequestMemory,
    body: Body,
    limits: DecodeLimits,
) -> Messages<M> {
    let reader = MessageReader {
        memory: memory.clone(),
        limits,
        body,
        unread: Bytes::new(),
    };
    let tasks = tasks.clone();
    try_unfold(reader, move |reader| reader.read_next(tasks.clone())).boxed()
}

struct MessageReader {
    memory: RequestMemory,
    limits: DecodeLimits,
    body: Body,
    /// The rest of the last part of `body`.
    unread: Bytes,
}

impl MessageReader {
    async fn read_next<M: Message + Default + 'static>(
        mut self,
        tasks: Tasks,
    ) -> Result<Option<(M, Self)>, Status> {
        if !self.has_more(0).await.map_err(status_of)? {
            return Ok(None);
        }

        let (mut prefix, _) = self.read_exact(PREFIX_BYTES).await.map_err(status_of)?;
        let is_compressed = prefix.get_u8() != 0;
        let length = prefix.get_u32() as usize;
        let limits = self.limits;
        if length > limits.message_bytes_max {
            return Err(status_of(BodyError::TooLarge(limits.message_bytes_max)));
        }

        let read = async move {
            let (bytes, mut share) = self.read_exact(length).await.map_err(status_of)?;
            let message = decode_message(&self.memory, &mut share, bytes, is_compressed, limits)?;
            Ok(Some((message, self)))
        };
        if length <= SMALL_BYTES {
            return read.await;
        }

        // In a task: a handler whose client reads no answers stops polling, and with that the
        // timeout that frees the share.
        let (mut reply, result) = oneshot::channel();
        tasks.spawn(async move {
            tokio::select! {
                biased;
                () = reply.closed() => {}
                read = read => drop(reply.send(read)),
            }
        });
        result.await.map_err(|_| status_of(BodyError::Incomplete))?
    }

    /// Reads `length` bytes, which are counted as they arrive.
    async fn read_exact(&mut self, length: usize) -> Result<(Bytes, MemoryShare), BodyError> {
        let mut bytes = vec![];
        let mut share = MemoryShare::default();
        while bytes.len() < length {
            if !self.has_more(bytes.len()).await? {
                return Err(BodyError::Incomplete);
            }
            let count = self.unread.len().min(length - bytes.len());
            self.memory.grow(&mut share, bytes.len() + count)?;
            bytes.extend_from_slice(&self.unread.split_to(count));
        }
        Ok((bytes.into(), share))
    }

    /// Waits for unread bytes, or for the end of the body.
    async fn has_more(&mut self, received_bytes: usize) -> Result<bool, BodyError> {
        while self.unread.is_empty() {
            match self
                .memory
                .next_part(&mut self.body, received_bytes)
                .await?
            {
                Some(part) => self.unread = part,
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}
