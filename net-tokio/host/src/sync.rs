//! Locks that stay usable after a panic: it ends one task, and the others go on.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Extends [`Mutex`].
pub trait Lock<T> {
    /// Locks it, also if it is poisoned.
    fn locked(&self) -> MutexGuard<'_, T>;
}

impl<T> Lock<T> for Mutex<T> {
    fn locked(&self) -> MutexGuard<'_, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
