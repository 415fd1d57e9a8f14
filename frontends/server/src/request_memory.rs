//! Reads the bodies of requests, within a limit for all of them together.
//!
//! - BODY-1 Large requests that wait for their answer share the memory of a port. One that does
//!   not fit is refused without effect. Small ones, such as those of leases and locks, are not
//!   counted. A large message of a stream is counted until it is decoded.
//!
//! Requests do not wait for memory: their unread parts would fill the window of their connection,
//! and block those that have been admitted.

use std::time::Duration;

use axum::body::{Body, Bytes};
use http_body_util::BodyExt;
use milonga_host::Clock;
use milonga_objects::limits::{Account, Hold, Limit, LimitError, LimitUsage, LivePool, PoolError};

/// The bytes of all large requests together, at a front end without a port.
pub const BYTES_MAX: usize = 256 << 20;
/// Largest request that is not counted: a frame of HTTP/2.
pub const SMALL_BYTES: usize = 16 << 10;
/// Longest pause of a sender whose request holds memory.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Memory for the requests of one front end. Clones share it.
#[derive(Clone)]
pub struct RequestMemory {
    pool: LivePool,
    /// The user whose requests this clone reads.
    account: Option<Account>,
    clock: Clock,
}

/// The share of one request in a [`RequestMemory`]. Keep it until the request is answered.
#[derive(Debug, Default)]
pub struct MemoryShare(Option<Box<Hold>>);

/// Reason why a body was not read.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum BodyError {
    /// It exceeds this number of bytes.
    #[error("the body has more than {0} bytes; send less")]
    TooLarge(usize),
    /// Other requests hold the memory. A later attempt may succeed.
    #[error("too many large requests are in flight; try again")]
    Busy,
    /// The user's own requests hold all the memory that it may have.
    #[error(transparent)]
    Limit(LimitError),
    /// Its sender stopped or stalled before its end.
    #[error("the body is incomplete")]
    Incomplete,
}

impl RequestMemory {
    /// Creates memory for requests of so many `bytes` together.
    pub fn new(bytes: usize, clock: &Clock) -> Self {
        Self {
            pool: LivePool::new(Limit::RequestMemory, bytes as u64),
            account: None,
            clock: clock.clone(),
        }
    }

    /// The same memory for the requests of a user, which get no more of it than its limit.
    pub fn for_account(&self, account: Option<Account>) -> Self {
        Self {
            account,
            ..self.clone()
        }
    }

    /// The memory that the requests of a user hold.
    pub fn usage(&self, account: &Account) -> LimitUsage {
        self.pool.usage(account)
    }

    /// Reads a body of up to `bytes_max`. It is counted as it arrives.
    ///
    /// # Errors
    /// [`BodyError`].
    pub async fn read(
        &self,
        mut body: Body,
        bytes_max: usize,
    ) -> Result<(Bytes, MemoryShare), BodyError> {
        let mut length = 0;
        let mut kept = Ok((BodyBuffer::Single(Bytes::new()), MemoryShare::default()));
        while let Some(part) = self.next_part(&mut body, length).await? {
            length += part.len();
            if length > bytes_max {
                return Err(BodyError::TooLarge(bytes_max));
            }

            // A refused body is read to its end: HTTP/2 closes a connection after many interrupted
            // ones.
            kept = kept.and_then(|(buffer, mut share)| {
                self.grow(&mut share, length)?;
                Ok((buffer.append(part), share))
            });
        }

        let (buffer, share) = kept?;
        Ok((buffer.into_bytes(), share))
    }

    /// Waits for more of a request of which `received_bytes` have come: without a timeout, unless
    /// they are counted. Returns `None` at the end of the body.
    ///
    /// # Errors
    /// [`BodyError::Incomplete`].
    pub async fn next_part(
        &self,
        body: &mut Body,
        received_bytes: usize,
    ) -> Result<Option<Bytes>, BodyError> {
        let frame = if received_bytes > SMALL_BYTES {
            let frame = Box::pin(self.clock.within(STALL_MAX, body.frame())).await;
            frame.or(Err(BodyError::Incomplete))?
        } else {
            body.frame().await
        };
        let frame = frame.transpose().or(Err(BodyError::Incomplete))?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    /// Makes `share` cover a request of `bytes`.
    ///
    /// # Errors
    /// [`BodyError::Busy`] or [`BodyError::Limit`]. The share stays as it was.
    pub fn grow(&self, share: &mut MemoryShare, bytes: usize) -> Result<(), BodyError> {
        if bytes <= SMALL_BYTES {
            return Ok(());
        }

        let account = self.account.as_ref();
        let hold = share
            .0
            .get_or_insert_with(|| Box::new(self.pool.force(account, 0)));
        let missing = (bytes as u64).saturating_sub(hold.amount());
        hold.grow(missing).map_err(|error| match error {
            PoolError::Full => BodyError::Busy,
            PoolError::Limit(refusal) => BodyError::Limit(refusal),
        })
    }
}

/// The received bytes of a body. A list of short parts would take many times the counted memory.
enum BodyBuffer {
    /// The only part so far, which needs no copy.
    Single(Bytes),
    Joined(Vec<u8>),
}

impl BodyBuffer {
    fn append(self, part: Bytes) -> Self {
        if part.is_empty() {
            return self;
        }

        match self {
            Self::Single(first) if first.is_empty() => Self::Single(part),
            Self::Single(first) => Self::Joined([first, part].concat()),
            Self::Joined(mut joined) => {
                joined.extend_from_slice(&part);
                Self::Joined(joined)
            }
        }
    }

    fn into_bytes(self) -> Bytes {
        match self {
            Self::Single(only) => only,
            // Frees the spare capacity, which is not counted.
            Self::Joined(joined) => joined.into_boxed_slice().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::stream::{StreamExt, iter, pending};

    use super::*;

    fn memory() -> RequestMemory {
        RequestMemory::new(BYTES_MAX, &Clock::simulated(0, 0))
    }

    /// A few clients that hang would lock all large requests out.
    #[tokio::test(start_paused = true)]
    async fn a_sender_that_stalls_loses_its_share() {
        let memory = memory();
        let start = [Ok::<_, Infallible>(vec![0; SMALL_BYTES + 1])];
        let read = memory.read(Body::from_stream(iter(start).chain(pending())), 1 << 20);

        let read = memory.clock.within(2 * STALL_MAX, read).await;

        assert_eq!(read.unwrap().unwrap_err(), BodyError::Incomplete);
        assert_eq!(memory.pool.headroom(None), BYTES_MAX as u64);
    }

    /// BODY-1.
    #[tokio::test]
    async fn a_body_that_does_not_fit_is_read_to_its_end_and_holds_nothing() {
        let memory = memory();
        let sent = Arc::new(AtomicUsize::new(0));
        let mut others = MemoryShare::default();
        memory
            .grow(&mut others, BYTES_MAX - 3 * SMALL_BYTES)
            .unwrap();
        let read = |count: u8| {
            let sent = Arc::clone(&sent);
            let parts = (0..count).map(move |number| {
                sent.fetch_add(1, Ordering::Relaxed);
                Ok::<_, Infallible>(vec![number; SMALL_BYTES])
            });
            memory.read(Body::from_stream(iter(parts)), 1 << 20)
        };

        assert_eq!(read(9).await.unwrap_err(), BodyError::Busy);
        assert_eq!(sent.load(Ordering::Relaxed), 9);

        let (whole, share) = read(3).await.unwrap();
        assert_eq!(whole, [0, 1, 2].map(|it| [it; SMALL_BYTES]).concat());
        assert_eq!(read(2).await.unwrap_err(), BodyError::Busy);
        read(1).await.unwrap();
        drop(share);
        read(2).await.unwrap();
    }

    /// BODY-1. A part takes 32 bytes however short it is, and keeps its whole buffer alive.
    #[tokio::test]
    async fn a_part_is_kept_only_while_it_is_the_whole_body() {
        let memory = memory();
        for count in [1, 100] {
            let buffer = Bytes::from(vec![7]);
            let address = buffer.as_ptr();
            let parts = (0..count).map(move |sent| {
                assert!(sent == 1 || buffer.is_unique());
                Ok::<_, Infallible>(buffer.clone())
            });

            let body = Body::from_stream(iter(parts));
            let (whole, _) = memory.read(body, 1 << 20).await.unwrap();

            assert_eq!(whole, vec![7_u8; count]);
            assert!(count > 1 || std::ptr::eq(whole.as_ptr(), address));
        }
    }
}
