//! Scrubbing: all records are read again periodically and slowly, to find damage while another
//! replica still holds the record.
//!
//! Each step locks the store for no longer than a read. A round begins with the process and then
//! every [`ScrubOptions::every`]; one that takes longer is followed by the next at once.

use std::sync::Arc;
use std::time::Duration;

use super::{StoreTurn, UnitCore, UnitService};
use crate::config::ScrubOptions;

/// Shortest pause between two steps, and between two rounds.
const STEP_PAUSE: Duration = Duration::from_millis(1);
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// Steps per second, as long as they may be large enough.
const STEPS_PER_SECOND: u64 = 10;
/// Largest step; faster scrubbing takes more steps.
const STEP_BYTES_MAX: u64 = 256 << 10;

impl UnitService {
    /// Scrubs until the node stops, if configured.
    pub(super) async fn run_scrubbing(self: Arc<Self>) {
        let Some(ScrubOptions {
            every,
            bytes_per_second,
        }) = self.config.scrub
        else {
            return;
        };
        let step = (bytes_per_second / STEPS_PER_SECOND).clamp(1, STEP_BYTES_MAX);
        loop {
            let began = self.clock.now();
            loop {
                let (read, done) = self.scrub(&self.turn.lock().await, step);
                if done {
                    break;
                }
                // A large record takes longer.
                let micros = read.saturating_mul(1_000_000) / bytes_per_second.max(1);
                let pause = Duration::from_micros(micros);
                self.clock.sleep(pause.max(STEP_PAUSE)).await;
            }

            let took = self.clock.now().since(began);
            let rest = every.saturating_sub(took);
            self.clock.sleep(rest.max(ROUND_PAUSE)).await;
        }
    }

    /// Performs one step. Returns the bytes read, and true at the end of a round.
    fn scrub(&self, turn: &StoreTurn<'_>, bytes_max: u64) -> (u64, bool) {
        let scrubbed = self.with_busy_core(turn, |core| {
            let UnitCore { unit, storage, .. } = core;
            let scrubbed = storage.scrub(bytes_max);
            unit.note_scrubbed(scrubbed.damaged);
            scrubbed
        });
        self.metrics.count_scrubbed(&scrubbed);
        (scrubbed.bytes, scrubbed.done)
    }
}
