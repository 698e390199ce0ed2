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
    use std::cell::Cell;

    thread_local! {
        static STEPS: Cell<usize> = const { Cell::new(0) };
    }

    /// An iterator that counts what it returns.
    #[derive(Clone)]
    pub(crate) struct Counted<I>(I);

    /// Passes an iterator on, and counts what it returns.
    pub(crate) const fn counted<I: Iterator>(all: I) -> Counted<I> {
        Counted(all)
    }

    impl<I: Iterator> Iterator for Counted<I> {
        type Item = I::Item;

        fn next(&mut self) -> Option<I::Item> {
            STEPS.set(STEPS.get() + 1);
            self.0.next()
        }
    }

    /// The number of steps that this takes.
    pub fn steps(work: impl FnOnce()) -> usize {
        let before = STEPS.get();
        work();
        STEPS.get() - before
    }
}
