//! Counts in tests what is looked at one by one. A change must not look at everything.

/// Passes an iterator on.
#[cfg(not(feature = "testing"))]
pub(super) const fn counted<I: Iterator>(all: I) -> I {
    all
}

#[cfg(feature = "testing")]
pub(crate) use counting::counted;
#[cfg(feature = "testing")]
pub use counting::steps;

#[cfg(feature = "testing")]
mod counting {
    use std::{cell::Cell, iter::Inspect};

    thread_local! {
        static STEPS: Cell<usize> = const { Cell::new(0) };
    }

    /// Passes an iterator on, and counts what it returns.
    pub(crate) fn counted<I: Iterator>(all: I) -> Inspect<I, fn(&I::Item)> {
        all.inspect(|_| STEPS.set(STEPS.get() + 1))
    }

    /// The number of steps that this takes.
    pub fn steps(work: impl FnOnce()) -> usize {
        let before = STEPS.get();
        work();
        STEPS.get() - before
    }
}
