//! The processor of a node. It handles one message at a time, so on a slow one a heartbeat or a
//! seal waits behind all that has arrived before it. Pure.
//!
//! Only the receiver pays. Sending, and calls within one process, are free.

use std::time::Duration;

/// Bytes whose decryption and checksum take as long as the rest of a message's handling.
const BYTES_PER_COST: u64 = 16 << 10;

/// A processor with a limited budget.
#[derive(Clone, Copy, Debug)]
pub(super) struct Processor {
    message_cost_us: u64,
    busy_until_us: u64,
}

impl Processor {
    /// An idle processor that takes `message_cost` for a small message.
    pub(super) fn new(message_cost: Duration) -> Self {
        Self {
            message_cost_us: message_cost.as_micros() as u64,
            busy_until_us: 0,
        }
    }

    /// Queues a message of `bytes`, which cannot be handled before `from_us`. Returns the time at
    /// which it is. That never falls, so messages keep their order (N3).
    pub(super) fn queue(&mut self, from_us: u64, bytes: u64) -> u64 {
        let cost_us = self.message_cost_us + self.message_cost_us * bytes / BYTES_PER_COST;
        self.busy_until_us = self.busy_until_us.max(from_us) + cost_us;
        self.busy_until_us
    }

    /// Frees it of the messages for a process that has ended.
    pub(super) fn clear(&mut self) {
        self.busy_until_us = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_message_waits_for_a_large_one_but_not_for_idle_time() {
        let mut processor = Processor::new(Duration::from_micros(100));

        assert_eq!(processor.queue(1_000, 3 * BYTES_PER_COST), 1_400);
        assert_eq!(processor.queue(1_001, 0), 1_500);
        assert_eq!(processor.queue(9_000, 0), 9_100);
    }
}
