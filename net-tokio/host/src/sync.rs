//! Locking that ignores poisoning, so that a panic ends only one task and not all that share a
//! lock.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Adds locking that ignores poisoning to [`Mutex`].
pub trait Lock<T> {
    /// Locks the mutex, even if it is poisoned.
    fn locked(&self) -> MutexGuard<'_, T>;
}

impl<T> Lock<T> for Mutex<T> {
    fn locked(&self) -> MutexGuard<'_, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
