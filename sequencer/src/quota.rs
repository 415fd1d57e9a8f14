//! Quotas: bytes per second and streams for each client. Pure: time is an argument.
//!
//! The sequencer enforces them before anything is written, so a refusal leaves nothing behind. Its
//! vouchers hold an untrusted client to the sizes that it has named.
//!
//! - Q7 In any interval a client gets positions for at most its rate times the interval, one more
//!   second, and one more append.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use milonga_host::clock::millis;
use milonga_host::rate_limit::RateLimiter;
use milonga_wire::{Refusal, ServerName, StreamId};

/// Clients whose streams are remembered. Beyond that, the one idle for longest is forgotten.
const ACCOUNTS_MAX: usize = 65_536;

/// Limits of every client, by the name in its certificate. `None`: unlimited.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct Quotas {
    /// Bytes of records in a second.
    pub bytes_per_second: Option<u64>,
    /// Streams written to while the sequencer runs.
    pub streams: Option<u32>,
}

#[derive(Clone, Debug, Default)]
struct UsedStreams {
    /// Time of the last update, in microseconds.
    at_us: u64,
    streams: BTreeSet<StreamId>,
}

/// Usage of all clients.
#[derive(Clone, Debug)]
pub struct UsageTable {
    quotas: Quotas,
    rates: RateLimiter<ServerName>,
    accounts: BTreeMap<ServerName, UsedStreams>,
}

impl UsageTable {
    /// An empty table.
    pub fn new(quotas: Quotas) -> Self {
        Self {
            quotas,
            rates: RateLimiter::default(),
            accounts: BTreeMap::new(),
        }
    }

    /// Charges `client` for an append of `bytes` to `streams`.
    ///
    /// # Errors
    /// [`Refusal::OverQuota`] or [`Refusal::TooManyStreams`]: nothing was charged.
    pub fn charge(
        &mut self,
        client: &ServerName,
        bytes: u64,
        streams: &[StreamId],
        now_us: u64,
    ) -> Result<(), Refusal> {
        if let Some(limit) = self.quotas.streams {
            if !self.accounts.contains_key(client) {
                self.make_room();
            }
            let used = &self.accounts.entry(client.clone()).or_default().streams;
            let new = streams.iter().filter(|stream| !used.contains(stream));
            if used.len() + new.count() > limit as usize {
                let client = client.clone();
                return Err(Refusal::TooManyStreams { client, limit });
            }
        }

        let now = Duration::from_micros(now_us);
        if let Some(bytes_per_second) = self.quotas.bytes_per_second
            && let Err(wait) = self.rates.admit(client, bytes, bytes_per_second, now)
        {
            return Err(Refusal::OverQuota {
                client: client.clone(),
                bytes_per_second,
                wait_ms: millis(wait),
            });
        }

        if let Some(account) = self.accounts.get_mut(client) {
            account.at_us = now_us;
            account.streams.extend(streams);
        }
        Ok(())
    }

    fn make_room(&mut self) {
        if self.accounts.len() < ACCOUNTS_MAX {
            return;
        }
        let idlest = self
            .accounts
            .iter()
            .min_by_key(|(_, account)| account.at_us);
        if let Some(name) = idlest.map(|(name, _)| name.clone()) {
            self.accounts.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> ServerName {
        text.parse().unwrap()
    }

    /// Q7: however a client spreads its appends, it gets its rate, the balance of one second, and
    /// one append above that.
    #[test]
    fn each_client_gets_its_own_bytes_per_second() {
        let quotas = Quotas {
            bytes_per_second: Some(1_000),
            streams: None,
        };
        for (size, every_us) in [(1, 500), (100, 1_000), (999, 7), (5_000, 100_000)] {
            let mut ledger = UsageTable::new(quotas);
            let mut got = 0;
            let mut waits = 0;
            for now in (0..10_000_000).step_by(every_us) {
                match ledger.charge(&name("a"), size, &[], now) {
                    Ok(()) => got += size,
                    Err(Refusal::OverQuota { wait_ms, .. }) => {
                        waits += 1;
                        // A client that waits as long as told is served.
                        let mut later = ledger.clone();
                        let soon = now + wait_ms * 1_000;
                        assert!(later.charge(&name("a"), 0, &[], soon).is_ok());
                    }
                    Err(other) => panic!("{other}"),
                }
            }
            assert!(got <= 11_000 + size, "{size} every {every_us} µs: {got}");
            assert!(
                waits == 0 || got >= 9_000,
                "{size} every {every_us} µs: {got}"
            );
            assert_eq!(ledger.charge(&name("b"), 1, &[], 0), Ok(()));
        }
    }

    #[test]
    fn a_client_at_its_stream_limit_may_use_no_new_stream() {
        let mut ledger = UsageTable::new(Quotas {
            bytes_per_second: None,
            streams: Some(2),
        });
        let [one, two, three] = [1, 2, 3].map(|id| StreamId([id; 16]));
        let mut charge = |streams: &[StreamId]| ledger.charge(&name("a"), 1, streams, 0);
        assert_eq!(charge(&[one]), Ok(()));
        assert!(matches!(
            charge(&[two, three]),
            Err(Refusal::TooManyStreams { limit: 2, .. })
        ));
        assert_eq!(charge(&[two, one]), Ok(()));
        assert!(charge(&[three]).is_err());
        assert_eq!(charge(&[]), Ok(()));
        assert_eq!(charge(&[one]), Ok(()));
    }
}
