//! An allocator that counts the memory of code that runs inside [`count`]: that of the node, but
//! not that of the fuzz target.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
};

static COUNTING: AtomicBool = AtomicBool::new(false);
static HELD: AtomicI64 = AtomicI64::new(0);
static PEAK: AtomicI64 = AtomicI64::new(0);

/// An allocator that counts bytes, and passes every call to the system's allocator.
pub struct Counting;

fn add(bytes: i64) {
    if COUNTING.load(Relaxed) {
        PEAK.fetch_max(HELD.fetch_add(bytes, Relaxed) + bytes, Relaxed);
    }
}

// SAFETY: every call is passed to `System` unchanged, and counting does not allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        add(layout.size() as i64);
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        add(-(layout.size() as i64));
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(at, layout) }
    }
}

/// Runs `f` and counts what it allocates and frees. Memory that is later freed outside of `count`
/// stays counted as allocated.
pub fn count<T>(f: impl FnOnce() -> T) -> T {
    COUNTING.store(true, Relaxed);
    let result = f();
    COUNTING.store(false, Relaxed);
    result
}

/// Number of bytes allocated now.
pub fn held() -> i64 {
    HELD.load(Relaxed)
}

/// The highest number of bytes that were allocated at the same time.
pub fn peak() -> i64 {
    PEAK.load(Relaxed)
}

/// Sets the counts to zero.
pub fn reset() {
    PEAK.store(0, Relaxed);
    HELD.store(0, Relaxed);
}
