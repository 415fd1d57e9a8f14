//! Counts a connection and its calls for the user that has logged in.

use milonga_objects::limits::{Account, Hold, LimitError, LimitUsage, PoolError};

use super::{REQUEST_BYTES, SeatUsers};
use crate::login::{Peer, Rights};

impl Peer {
    /// Counts the connection for the client of `rights`, if that is a user.
    ///
    /// # Errors
    /// [`LimitError`] if it has all the connections that it may. Refuse the client.
    pub fn assign(&self, rights: &Rights) -> Result<(), LimitError> {
        let user = rights.user().filter(|_| rights.is_admitted());
        let Some((seat, user)) = self.seat.as_ref().zip(user) else {
            return Ok(());
        };

        let mut taken = seat.taken.lock();
        taken.hold.transfer(rights.account())?;
        match &taken.users {
            SeatUsers::None => taken.users = SeatUsers::One(user.to_owned()),
            SeatUsers::One(first) if first == user => {}
            SeatUsers::One(_) | SeatUsers::Several => taken.users = SeatUsers::Several,
        }
        Ok(())
    }

    /// Like [`Peer::assign`], and counts a call or a watcher until the result is dropped. One that
    /// keeps more than [`REQUEST_BYTES`] of its request counts several times.
    ///
    /// # Errors
    /// [`PoolError::Limit`].
    pub fn begin_call(
        &self,
        rights: &Rights,
        kept_bytes: usize,
    ) -> Result<Option<Hold>, PoolError> {
        self.assign(rights)?;
        let Some((seat, account)) = self.seat.as_ref().zip(rights.account()) else {
            return Ok(None);
        };
        let count = 1 + kept_bytes / REQUEST_BYTES;
        seat.pools
            .requests
            .take(Some(&account), count as u64)
            .map(Some)
    }

    /// The connections, calls and unsent answers of a user at this connection's listener.
    pub fn usage(&self, account: &Account) -> Vec<LimitUsage> {
        let pools = self.seat.iter();
        let pools =
            pools.flat_map(|seat| [&seat.connections, &seat.pools.requests, &seat.pools.answers]);
        pools.map(|pool| pool.usage(account)).collect()
    }
}
