//! Turns one mutant (a deliberate bug for mutation testing) on at runtime. Only the instrumented
//! copy of the code depends on this crate.
//!
//! The environment variable `MUTANT` has the ID of the active mutant. If `MUTANTS_REACHED` names a
//! file, a process appends the ID of each mutant as soon as it first reaches it, so that the list
//! is complete even if the process is killed.
#![forbid(unsafe_code)]

use std::{
    env,
    fs::File,
    io::Write,
    sync::atomic::{AtomicU8, Ordering::Relaxed},
};

const UNKNOWN: u8 = 0;
const OFF: u8 = 1;
const ON: u8 = 2;

/// A place in the code that has a mutant. Caches whether that mutant is on in this process.
#[derive(Debug)]
pub struct Site(AtomicU8);

impl Site {
    /// A site that was not reached yet.
    pub const fn unreached() -> Self {
        Self(AtomicU8::new(UNKNOWN))
    }

    /// Whether the mutant of this site is on.
    #[inline]
    pub fn is_on(&self, id: u64) -> bool {
        self.0.load(Relaxed) != OFF && self.look_up(id)
    }

    #[cold]
    #[inline(never)]
    fn look_up(&self, id: u64) -> bool {
        if self.0.load(Relaxed) == UNKNOWN {
            let id = format!("{id:012x}");
            if let Some(path) = env::var_os("MUTANTS_REACHED") {
                // The file does not stay open, because some tests count file descriptors.
                let file = File::options().append(true).open(path);
                let _ = file.and_then(|mut file| file.write_all(format!("{id}\n").as_bytes()));
            }
            let is_on = env::var("MUTANT").is_ok_and(|active| active == id);
            self.0.store(if is_on { ON } else { OFF }, Relaxed);
        }
        self.0.load(Relaxed) == ON
    }
}

/// Whether the mutant with this ID is on.
#[macro_export]
macro_rules! on {
    ($id:literal) => {{
        static SITE: $crate::Site = $crate::Site::unreached();
        SITE.is_on($id)
    }};
}
