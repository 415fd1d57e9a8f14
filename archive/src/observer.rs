//! Callbacks through which a long operation reports to its caller.

/// Receives the progress of an operation, and its notices of type `N`.
pub struct Observer<'a, N> {
    /// Called with the number of positions done, and their total.
    pub progress: &'a (dyn Fn(u64, u64) + Send + Sync),
    /// Called with each finding that an operator should see, and that does not stop the operation.
    pub notice: &'a (dyn Fn(N) + Send + Sync),
}

impl<N> Observer<'_, N> {
    /// An observer that ignores everything.
    pub fn silent() -> Self {
        Self {
            progress: &|_, _| (),
            notice: &|_| (),
        }
    }

    pub(crate) fn notify(&self, notice: N) {
        (self.notice)(notice);
    }
}
