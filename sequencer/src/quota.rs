//! Quotas: bytes per second and streams for each client. Pure: time is an argument.
//!
//! The sequencer enforces them before anything is written, so a refusal leaves nothing behind. Its
//! vouchers hold an untrusted client to the sizes that it has named.
//!
//! - Q7 In any interval a client gets positions for at most its rate times the interval, one more
//!   second, and one more append.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::{Refusal, ServerName, StreamId};

/// Remembered clients. Beyond that, the client idle for longest is forgotten, and its quota starts
/// again.
const ACCOUNTS_MAX: usize = 65_536;

/// Microseconds in a second.
const SECOND_US: i128 = 1_000_000;

/// Limits of every client, by the name in its certificate. `None`: unlimited.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct Quotas {
    /// Bytes of records in a second.
    pub bytes_per_second: Option<u64>,
    /// Streams written to while the sequencer runs.
    pub streams: Option<u32>,
}

#[derive(Clone, Debug)]
struct ClientUsage {
    /// Remaining bytes, times the microseconds of a second to avoid rounding. Negative after an
    /// append above the balance.
    balance: i128,
    /// Time of the last update, in microseconds.
    at_us: u64,
    streams: BTreeSet<StreamId>,
}

/// Usage of all clients.
#[derive(Clone, Debug)]
pub struct UsageTable {
    quotas: Quotas,
    accounts: BTreeMap<ServerName, ClientUsage>,
}

impl UsageTable {
    /// An empty table.
    pub fn new(quotas: Quotas) -> Self {
        Self {
            quotas,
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
        let Quotas {
            bytes_per_second,
            streams: streams_max,
        } = self.quotas;
        if !self.accounts.contains_key(client) {
            self.make_room();
        }
        let second = i128::from(bytes_per_second.unwrap_or(0)) * SECOND_US;
        let account = self.accounts.entry(client.clone()).or_insert(ClientUsage {
            balance: second,
            at_us: now_us,
            streams: BTreeSet::new(),
        });
        if let Some(limit) = streams_max {
            let new = streams
                .iter()
                .filter(|stream| !account.streams.contains(stream));
            if account.streams.len() + new.count() > limit as usize {
                let client = client.clone();
                return Err(Refusal::TooManyStreams { client, limit });
            }
        }
        if let Some(rate) = bytes_per_second {
            let passed = now_us.saturating_sub(account.at_us);
            account.at_us = account.at_us.max(now_us);
            account.balance = second.min(account.balance + i128::from(rate) * i128::from(passed));
            if account.balance <= 0 {
                let deficit = account.balance.unsigned_abs() + 1;
                let wait_ms = deficit.div_ceil(u128::from(rate.max(1)) * 1_000);
                return Err(Refusal::OverQuota {
                    client: client.clone(),
                    bytes_per_second: rate,
                    wait_ms: u64::try_from(wait_ms).unwrap_or(u64::MAX),
                });
            }
            account.balance -= i128::from(bytes) * SECOND_US;
        }
        if streams_max.is_some() {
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
