//! Counts in tests what is looked at one by one. A change must not look at everything.

#[cfg(feature = "testing")]
thread_local! {
    static STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Passes an iterator on.
#[cfg(not(feature = "testing"))]
pub(super) const fn counted<I: Iterator>(all: I) -> I {
    all
}

/// Passes an iterator on, and counts what it returns.
#[cfg(feature = "testing")]
pub(crate) fn counted<I: Iterator>(all: I) -> std::iter::Inspect<I, fn(&I::Item)> {
    all.inspect(|_| STEPS.set(STEPS.get() + 1))
}

/// The number of steps that this takes.
#[cfg(feature = "testing")]
pub fn steps(work: impl FnOnce()) -> usize {
    let before = STEPS.get();
    work();
    STEPS.get() - before
}
