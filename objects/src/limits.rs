//! Limits on what one user takes of the things that all users share.
//!
//! By default a user has a *fair share* of each: three quarters of what the others leave. So a
//! user alone gets most of a cluster, and a newcomer always finds room. An admin can set an amount
//! in its place. Every front end, and the caretaker for native clients, decides by these pools:
//!
//! - A [`LivePool`] has what a process gives out and takes back: connections, memory.
//! - A [`MeteredPool`] has what lies in the log: bytes, partitions, leases. Any process may add to
//!   that, so a [`Meter`] measures it. A topic, key or stream counts for each user that may write
//!   it, whichever client wrote it. So nothing has to be stored about its owner.
//!
//! Limits decide only whether a request is admitted. Replay never depends on them.
//!
//! - LIMIT-1 A user without an amount of its own leaves a quarter of what the others leave.
//! - LIMIT-2 A refusal of a [`MeteredPool`] rests on a measurement that began after the request had
//!   arrived, unless none succeeds. Between two of them, a process spends about an eighth of the
//!   room, so several processes together stay within it.
//!
//! Source: Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet
//! Switches" (1998).

mod account;
mod disk;
mod kinds;
mod ledger;
mod live;
mod metered;
mod meters;

pub use self::account::{Account, LimitError, LimitUsage, RefusalObserver};
pub use self::disk::DiskRoom;
pub use self::kinds::{Limit, LimitTable, LimitValue, Room};
pub use self::live::{Hold, LivePool, PoolError};
pub use self::metered::{Charge, Meter, MeteredPool};
pub use self::meters::RECORD_OVERHEAD_BYTES;
