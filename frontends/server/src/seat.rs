//! The place of a connection among the others of its listener, and the limits of its user there.
//!
//! A new connection counts for its certificate or its address. Once its client has logged in, it
//! counts for that user. So teams behind one address do not share a limit.

mod calls;

use milonga_host::sync::Mutex;
use milonga_objects::limits::{Account, Hold, Limit, LivePool, PoolError};

/// Memory that a small call or a watcher is taken to need.
pub const REQUEST_BYTES: usize = 4 << 10;

/// The things that the connections of one front end share, at all its listeners.
#[derive(Clone)]
pub(crate) struct CallPools {
    pub(crate) requests: LivePool,
    pub(crate) answers: LivePool,
}

impl CallPools {
    pub(crate) fn new(message_bytes: usize) -> Self {
        Self {
            requests: LivePool::new(Limit::Requests, (message_bytes / REQUEST_BYTES) as u64),
            answers: LivePool::new(Limit::AnswerMemory, message_bytes as u64),
        }
    }
}

/// A connection that counts as open until this is dropped.
pub struct ConnectionSeat {
    connections: LivePool,
    pub(crate) pools: CallPools,
    taken: Mutex<TakenSeat>,
}

struct TakenSeat {
    hold: Hold,
    users: SeatUsers,
}

/// The users that were admitted on a connection.
enum SeatUsers {
    None,
    One(String),
    /// As behind a proxy. The hold is that of the last one.
    Several,
}

impl ConnectionSeat {
    /// Takes a seat for a client that has not logged in yet.
    pub(crate) fn take(
        connections: &LivePool,
        pools: &CallPools,
        client: Option<&Account>,
    ) -> Result<Self, PoolError> {
        let hold = connections.take(client, 1)?;
        Ok(Self {
            connections: connections.clone(),
            pools: pools.clone(),
            taken: Mutex::new(TakenSeat {
                hold,
                users: SeatUsers::None,
            }),
        })
    }

    /// The account for the answers of the connection: that of its user, if that has limits. The
    /// connections with several users share one, so that no user is refused for another's answers.
    pub(crate) fn user(&self) -> Option<Account> {
        let taken = self.taken.lock();
        match taken.users {
            SeatUsers::None => None,
            SeatUsers::One(_) => taken.hold.account().cloned(),
            SeatUsers::Several => Some(Account::named("connections with several users")),
        }
    }
}

impl std::fmt::Debug for ConnectionSeat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.taken.lock().hold.fmt(f)
    }
}
