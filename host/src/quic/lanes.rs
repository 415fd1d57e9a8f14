//! The two streams of a connection: large frames take one of their own.
//!
//! A stream delivers in order, so a small frame would wait for megabytes ahead of it. QUIC sends
//! the packets of two streams in turns. Requests and replies each choose by their own size.
//!
//! The client opens the bulk stream with one byte, before its first request. Until that byte has
//! arrived, all replies take the main stream.

use std::ops::{Index, IndexMut};

use milonga_wire::Payload;

/// The smallest payload that takes the bulk stream. A gigabit link needs a millisecond for it.
pub(crate) const BULK_BYTES_MIN: usize = 128 << 10;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Lane {
    Main,
    Bulk,
}

impl Lane {
    pub(crate) const ALL: [Self; 2] = [Self::Main, Self::Bulk];

    /// The lane of a frame with `payload`.
    pub(crate) fn of(payload: &Payload) -> Self {
        if payload.len() >= BULK_BYTES_MIN {
            Self::Bulk
        } else {
            Self::Main
        }
    }
}

/// One value for each lane.
#[derive(Debug, Default)]
pub(crate) struct ByLane<T>([T; 2]);

impl<T> Index<Lane> for ByLane<T> {
    type Output = T;

    fn index(&self, lane: Lane) -> &T {
        &self.0[lane as usize]
    }
}

impl<T> IndexMut<Lane> for ByLane<T> {
    fn index_mut(&mut self, lane: Lane) -> &mut T {
        &mut self.0[lane as usize]
    }
}
