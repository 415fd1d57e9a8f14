//! State that a type of object keeps during one attempt of a transaction.
//!
//! The body of a transaction cannot wait. A type whose read needs a request notes that here, and
//! fails the read. The body runs again once the input is fetched.

use std::any::Any;

use milonga_host::BoxFuture;

use crate::error::PlayError;
use crate::objects::Objects;

pub(crate) trait TransactionExtension: Any + Send {
    /// Ends a run of the body. Returns true if that lacked an input, and so does not count.
    fn end_run(&mut self) -> bool;

    /// Fetches the inputs that the last run lacked.
    fn fetch<'a>(&'a mut self, objects: &'a Objects) -> BoxFuture<'a, Result<(), PlayError>>;
}

/// At most one extension of each type. Allocates nothing before the first is used.
#[derive(Default)]
pub(crate) struct TransactionExtensions(Vec<Box<dyn TransactionExtension>>);

impl TransactionExtensions {
    pub(crate) fn find<T: TransactionExtension>(&self) -> Option<&T> {
        self.0
            .iter()
            .find_map(|extension| (&**extension as &dyn Any).downcast_ref())
    }

    pub(crate) fn find_or_add<T: TransactionExtension + Default>(&mut self) -> &mut T {
        if self.find::<T>().is_none() {
            self.0.push(Box::<T>::default());
        }
        self.0
            .iter_mut()
            .find_map(|extension| (&mut **extension as &mut dyn Any).downcast_mut())
            .expect("it was just added")
    }

    /// Ends a run of the body, and fetches the inputs that it lacked. Returns true if it must run
    /// again.
    pub(crate) async fn end_run(&mut self, objects: &Objects) -> Result<bool, PlayError> {
        let mut runs_again = false;
        for extension in &mut self.0 {
            if extension.end_run() {
                extension.fetch(objects).await?;
                runs_again = true;
            }
        }
        Ok(runs_again)
    }
}
