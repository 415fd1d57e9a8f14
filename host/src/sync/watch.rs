//! A value that tasks can wait to change: tokio's `watch`, with a fixed order of waking.
//!
//! tokio spreads the waiting tasks over eight lists at random, so a seed would not repeat a run
//! (SIM-1). Here tokio keeps the value and its version, and all tasks wait in one list.

#![allow(clippy::disallowed_types, reason = "no task waits in them")]

use std::sync::Arc;

use tokio::sync::watch::Ref;
use tokio::sync::watch::error::RecvError;
use tokio::sync::{Notify, watch};

/// Makes a channel whose receiver has seen `value`.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

/// Changes the value. The channel closes when the last clone is dropped.
#[derive(Debug, Default)]
pub struct Sender<T> {
    value: watch::Sender<T>,
    /// After the value, so that a task that a drop wakes finds the channel closed.
    waiting: WakeOnDrop,
}

#[derive(Clone, Debug, Default)]
struct WakeOnDrop(Arc<Notify>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Sender<T> {
    /// Makes a channel without receivers.
    pub fn new(value: T) -> Self {
        Self {
            value: watch::Sender::new(value),
            waiting: WakeOnDrop::default(),
        }
    }

    /// Makes a receiver that has seen the present value.
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver {
            value: self.value.subscribe(),
            waiting: Arc::clone(&self.waiting.0),
        }
    }

    /// The present value. Changes block while this is held.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.value.borrow()
    }

    /// Sets the value, and returns the old one.
    pub fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|old| std::mem::swap(old, &mut value));
        value
    }

    /// Changes the value in place.
    pub fn send_modify(&self, change: impl FnOnce(&mut T)) {
        self.value.send_modify(change);
        self.waiting.0.notify_waiters();
    }

    /// Waits until there is no receiver.
    pub async fn closed(&self) {
        self.value.closed().await;
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self {
            value: self.value.clone(),
            waiting: self.waiting.clone(),
        }
    }
}

/// Reads the value, and remembers which one it has seen.
#[derive(Debug)]
pub struct Receiver<T> {
    value: watch::Receiver<T>,
    waiting: Arc<Notify>,
}

impl<T> Receiver<T> {
    /// The present value. Changes block while this is held.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.value.borrow()
    }

    /// Like [`Receiver::borrow`], and marks the value as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.value.borrow_and_update()
    }

    /// Marks the present value as unseen.
    pub fn mark_changed(&mut self) {
        self.value.mark_changed();
    }

    /// True if the present value is unseen.
    ///
    /// # Errors
    /// If the channel is closed.
    pub fn has_changed(&self) -> Result<bool, RecvError> {
        self.value.has_changed()
    }

    /// Waits for an unseen value, and marks it as seen. Safe to cancel.
    ///
    /// # Errors
    /// If the channel is closed, and its last value was seen.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            // Made before the check, so that it gets a change that comes right after.
            let woken = self.waiting.notified();
            if !matches!(self.value.has_changed(), Ok(false)) {
                return self.value.changed().await;
            }
            woken.await;
        }
    }

    /// Waits until the value passes `is_awaited`, which may be at once.
    ///
    /// # Errors
    /// If the channel closes before.
    pub async fn wait_for(
        &mut self,
        mut is_awaited: impl FnMut(&T) -> bool,
    ) -> Result<(), RecvError> {
        while !is_awaited(&self.borrow_and_update()) {
            self.changed().await?;
        }
        Ok(())
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self {
            value: self.value.clone(),
            waiting: Arc::clone(&self.waiting),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::FuturesUnordered;
    use futures_util::{FutureExt, StreamExt};

    use super::*;

    #[test]
    fn a_change_and_the_end_wake_all_tasks_in_the_order_in_which_they_came() {
        for is_changed in [true, false] {
            let (sender, receiver) = channel(());
            let wait = |number| {
                let mut receiver = receiver.clone();
                async move { (number, receiver.changed().await.is_ok()) }
            };
            let mut waiting: FuturesUnordered<_> = (0..20).map(wait).collect();
            assert_eq!(waiting.next().now_or_never(), None);

            let _open = is_changed
                .then_some(sender)
                .inspect(|sender| sender.send_replace(()));

            let expected: Vec<_> = (0..20).map(|number| (number, is_changed)).collect();
            assert_eq!(waiting.collect().now_or_never(), Some(expected));
        }
    }
}
