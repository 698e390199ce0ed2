//! Counts the elements that iterators visit, so that tests can check that a small change does not
//! scan the whole view.

#[cfg(feature = "testing")]
thread_local! {
    static STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Returns the iterator unchanged. Only builds for tests count its elements.
#[cfg(not(feature = "testing"))]
pub(super) const fn counted<I: Iterator>(all: I) -> I {
    all
}

/// Wraps an iterator so that each element counts as one step.
#[cfg(feature = "testing")]
pub(crate) fn counted<I: Iterator>(all: I) -> std::iter::Inspect<I, fn(&I::Item)> {
    all.inspect(|_| STEPS.set(STEPS.get() + 1))
}

/// Runs `work`, and returns the number of elements that it has visited.
#[cfg(feature = "testing")]
pub fn steps(work: impl FnOnce()) -> usize {
    let before = STEPS.get();
    work();
    STEPS.get() - before
}
