//! A cache for a value that a lookup has decoded from compressed records. It tracks reads, so that
//! an idle value can be dropped.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

#[derive(Debug, Default)]
pub(super) struct Unpacked<T> {
    pub(super) value: OnceLock<Arc<T>>,
    is_used: AtomicBool,
}

impl<T> Clone for Unpacked<T> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), is_used: self.is_used.load(Relaxed).into() }
    }
}

impl<T> Unpacked<T> {
    pub(super) fn get_or(&self, unpack: impl FnOnce() -> T) -> &T {
        if !self.is_used.load(Relaxed) {
            self.is_used.store(true, Relaxed);
        }
        self.value.get_or_init(|| Arc::new(unpack()))
    }

    /// Whether a lookup has asked for the value, but the cache is empty. That happens in a clone
    /// that was made while `get_or` was still computing the value for the original.
    pub(super) fn is_missed(&self) -> bool {
        self.value.get().is_none() && self.is_used.load(Relaxed)
    }

    /// Whether there is a value that nobody has read since the last call.
    pub(super) fn is_idle(&self) -> bool {
        self.value.get().is_some() && !self.is_used.swap(false, Relaxed)
    }
}
