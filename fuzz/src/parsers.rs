//! Targets that consist of several parsers. The first byte of an input chooses one of them.
//!
//! These are the targets `x509`, `acme`, `rpc`, `xds`, `consul`, `snapshot` and `registration`. One
//! input may use 8 MiB of heap memory. The target adds the checksums and signatures that the parser
//! needs, because random input would never get past them. At startup, the target generates valid
//! seed inputs, and fails if one is refused.
//!
//! If a parser is private to its crate, its checks are beside it in a file named `fuzz_tests.rs`.
//! `net-tokio/src/fuzzing.rs` exports these checks with the Cargo feature `fuzzing`.

use std::{env, fs, path::PathBuf};

use net_tokio::fuzzing::Parser;

use crate::heap;

/// Most heap memory for one input of at most 16 KiB. serde reserves up to 1 MiB for each list that
/// announces a length, and lists are nested.
const MAX_HEAP_BYTES: i64 = 8 << 20;

/// Defines the target for a list of parsers.
#[macro_export]
macro_rules! parsers_target {
    ($parsers:expr) => {
        #[global_allocator]
        static ALLOCATOR: $crate::heap::Counting = $crate::heap::Counting;

        libfuzzer_sys::fuzz_target!(
            init: $crate::parsers::write_seeds(&$parsers),
            |data: &[u8]| $crate::parsers::run(&$parsers, data)
        );
    };
}

/// Checks that each parser accepts its seeds, and adds them to the corpus: the first directory on
/// the command line.
pub fn write_seeds(parsers: &[Parser]) {
    let corpus = env::args_os().skip(1).map(PathBuf::from).find(|path| path.is_dir());
    for (parser, choice) in parsers.iter().zip(0..) {
        for (n, seed) in (parser.seeds)().iter().enumerate() {
            assert!((parser.check)(seed), "parser {choice} refuses its seed {n}");
            if let Some(corpus) = &corpus {
                let path = corpus.join(format!("seed-{choice}-{n}"));
                fs::write(path, [&[choice], &seed[..]].concat()).expect("a writable corpus");
            }
        }
    }
}

/// Passes an input to its parser, and checks how much memory that takes.
pub fn run(parsers: &[Parser], data: &[u8]) {
    let Some((choice, input)) = data.split_first() else { return };
    let Some(parser) = parsers.get(usize::from(*choice)) else { return };
    heap::reset();
    heap::count(|| (parser.check)(input));
    assert!(heap::peak() <= MAX_HEAP_BYTES, "{} bytes of heap memory", heap::peak());
}
