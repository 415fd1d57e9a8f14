//! Things that one process gives out and takes back, such as connections and memory.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use milonga_host::sync::Mutex;
use tokio::sync::Notify;

use super::account::{Account, LimitError, LimitUsage};
use super::kinds::{Limit, Room};

/// The amounts of one thing that clients hold. Clones share them.
///
/// Connections and the memory for requests end at the capacity for all clients. For the other
/// things, the capacity only determines the fair shares.
#[derive(Clone)]
pub struct LivePool(Arc<PoolState>);

struct PoolState {
    limit: Limit,
    capacity: u64,
    held: Mutex<HeldAmounts>,
    freed: Notify,
}

#[derive(Default)]
struct HeldAmounts {
    all: u64,
    /// Has no entry for 0.
    by_account: BTreeMap<Arc<str>, u64>,
}

/// An amount that returns to its pool when this is dropped.
#[must_use]
pub struct Hold {
    pool: LivePool,
    account: Option<Account>,
    amount: u64,
}

/// Reason why nothing was taken from a [`LivePool`].
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum PoolError {
    /// The clients together hold the whole capacity.
    #[error("the front end is at its capacity; try again")]
    Full,
    /// The client holds all that it may.
    #[error(transparent)]
    Limit(#[from] LimitError),
}

/// Like [`PoolError`], before it is reported.
enum Shortage {
    Full,
    Limit { used: u64, allowed: u64 },
}

impl LivePool {
    /// Creates a pool of which nothing is held.
    pub fn new(limit: Limit, capacity: u64) -> Self {
        Self(Arc::new(PoolState {
            limit,
            capacity,
            held: Mutex::default(),
            freed: Notify::new(),
        }))
    }

    /// The size of the pool.
    pub fn capacity(&self) -> u64 {
        self.0.capacity
    }

    /// Takes an amount for a client.
    ///
    /// # Errors
    /// [`PoolError`].
    pub fn take(&self, account: Option<&Account>, amount: u64) -> Result<Hold, PoolError> {
        let mut hold = self.force(account, 0);
        hold.grow(amount)?;
        Ok(hold)
    }

    /// Counts an amount that the client has already, whatever its limit is.
    pub fn force(&self, account: Option<&Account>, amount: u64) -> Hold {
        if amount > 0 {
            self.0.held.lock().add(account, amount);
        }
        Hold {
            pool: self.clone(),
            account: account.cloned(),
            amount,
        }
    }

    /// Waits until the amount can be taken. Nothing is taken if the future is dropped.
    pub async fn wait(&self, account: Option<&Account>, amount: u64) -> Hold {
        let mut hold = self.force(account, 0);
        loop {
            // Before the attempt, so that no release is missed.
            let freed = self.0.freed.notified();
            if hold.try_grow(amount).is_ok() {
                return hold;
            }
            freed.await;
        }
    }

    /// The amount that a client could still take within its limit and the capacity.
    pub fn headroom(&self, account: Option<&Account>) -> u64 {
        let held = self.0.held.lock();
        let own = account.map(|it| self.usage_in(&held, it));
        let own_left = own.and_then(|it| Some(it.allowed?.saturating_sub(it.used)));
        own_left.unwrap_or(u64::MAX).min(self.room(&held).free)
    }

    /// The amount that a client holds, and its limit.
    pub fn usage(&self, account: &Account) -> LimitUsage {
        self.usage_in(&self.0.held.lock(), account)
    }

    fn usage_in(&self, held: &HeldAmounts, account: &Account) -> LimitUsage {
        let limit = self.0.limit;
        let used = held.by_account.get(account.name()).copied().unwrap_or(0);
        LimitUsage {
            limit,
            used,
            allowed: account.value(limit).allowed(used, self.room(held)),
        }
    }

    fn room(&self, held: &HeldAmounts) -> Room {
        Room::within(self.0.capacity, held.all)
    }
}

impl HeldAmounts {
    fn add(&mut self, account: Option<&Account>, amount: u64) {
        self.all += amount;
        if let Some(account) = account {
            let name = Arc::clone(account.name());
            *self.by_account.entry(name).or_default() += amount;
        }
    }

    fn remove(&mut self, account: Option<&Account>, amount: u64) {
        self.all -= amount;
        if let Some(name) = account.map(Account::name)
            && let Some(own) = self.by_account.get_mut(name)
        {
            *own -= amount;
            if *own == 0 {
                self.by_account.remove(name);
            }
        }
    }
}

impl Hold {
    /// The amount that is held.
    pub fn amount(&self) -> u64 {
        self.amount
    }

    /// The client that holds it.
    pub fn account(&self) -> Option<&Account> {
        self.account.as_ref()
    }

    /// Takes more.
    ///
    /// # Errors
    /// [`PoolError`]. The hold stays as it was.
    pub fn grow(&mut self, more: u64) -> Result<(), PoolError> {
        match (self.try_grow(more), &self.account) {
            (Ok(()), _) => Ok(()),
            (Err(Shortage::Limit { used, allowed }), Some(account)) => Err(account
                .refuse(self.pool.0.limit, used, allowed, more)
                .into()),
            (Err(Shortage::Full | Shortage::Limit { .. }), _) => Err(PoolError::Full),
        }
    }

    /// Moves the amount to another client, such as the user that has logged in on a connection.
    ///
    /// # Errors
    /// [`LimitError`] of that client. The hold stays as it was.
    pub fn transfer(&mut self, to: Option<Account>) -> Result<(), LimitError> {
        let is_same = self.account.as_ref().map(Account::name) == to.as_ref().map(Account::name);
        if !is_same {
            let mut held = self.pool.0.held.lock();
            held.remove(self.account.as_ref(), self.amount);
            let usage = to.as_ref().map(|it| (it, self.pool.usage_in(&held, it)));
            if let Some((account, usage)) = usage
                && let Some(allowed) = usage.allowed.filter(|it| usage.used + self.amount > *it)
            {
                held.add(self.account.as_ref(), self.amount);
                drop(held);
                return Err(account.refuse(usage.limit, usage.used, allowed, self.amount));
            }
            held.add(to.as_ref(), self.amount);
        }

        self.account = to;
        Ok(())
    }

    fn try_grow(&mut self, more: u64) -> Result<(), Shortage> {
        if more == 0 {
            return Ok(());
        }

        let pool = &self.pool;
        let limit = pool.0.limit;
        let mut held = pool.0.held.lock();
        if let Some(account) = &self.account {
            let LimitUsage { used, allowed, .. } = pool.usage_in(&held, account);
            // A message that is larger than the limit could otherwise never be sent.
            let is_only_message = limit.is_memory() && used == self.amount;
            if let Some(allowed) = allowed.filter(|it| used + more > *it && !is_only_message) {
                return Err(Shortage::Limit { used, allowed });
            }
        }

        let ends_at_capacity = matches!(limit, Limit::Connections | Limit::RequestMemory);
        if ends_at_capacity && more > pool.room(&held).free {
            return Err(Shortage::Full);
        }

        held.add(self.account.as_ref(), more);
        self.amount += more;
        Ok(())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if self.amount > 0 {
            let state = &self.pool.0;
            state.held.lock().remove(self.account.as_ref(), self.amount);
            state.freed.notify_waiters();
        }
    }
}

impl fmt::Debug for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.amount, self.pool.0.limit)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    fn take_all(pool: &LivePool, account: Option<&Account>) -> Vec<Hold> {
        std::iter::from_fn(|| pool.take(account, 1).ok()).collect()
    }

    /// LIMIT-1.
    #[test]
    fn no_account_takes_all_and_the_capacity_binds_every_client() {
        let pool = LivePool::new(Limit::Connections, 400);
        let [ann, bob] = ["ann", "bob"].map(Account::named);

        let taken = [Some(&ann), Some(&bob), None].map(|it| take_all(&pool, it));

        assert_eq!(taken.each_ref().map(Vec::len), [300, 75, 25]);
        assert_eq!(pool.take(None, 1).unwrap_err(), PoolError::Full);
        drop(taken);
        assert!(pool.0.held.lock().by_account.is_empty());
        assert_eq!(take_all(&pool, Some(&bob)).len(), 300);
    }

    /// Otherwise the logins of one team would shut out the others behind the same address.
    #[test]
    fn a_transfer_frees_the_first_account_and_is_limited_by_the_second() {
        let pool = LivePool::new(Limit::Connections, 400);
        let [address, ann] = ["address", "ann"].map(Account::named);
        let _logged_in = [(); 300].map(|()| {
            let mut hold = pool.take(Some(&address), 1).unwrap();
            hold.transfer(Some(ann.clone())).unwrap();
            hold
        });

        let mut next = pool.take(Some(&address), 1).unwrap();
        let refusal = next.transfer(Some(ann.clone())).unwrap_err();

        assert_eq!((refusal.used, refusal.allowed), (300, 300));
        assert_eq!(pool.usage(&address).used, 1);
    }

    #[test]
    fn one_message_may_exceed_the_limit_and_the_next_waits_for_it() {
        let pool = LivePool::new(Limit::RequestMemory, 100);
        let ann = Account::named("ann");
        let mut first = pool.take(Some(&ann), 70).unwrap();
        first.grow(20).unwrap();

        let mut next = pin!(pool.wait(Some(&ann), 5));

        assert!(next.as_mut().now_or_never().is_none());
        drop(first);
        assert_eq!(next.now_or_never().unwrap().amount(), 5);
    }
}
