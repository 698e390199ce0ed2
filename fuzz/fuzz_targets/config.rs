//! Configuration files: any text gives valid settings or an error. This target uses the agent's own
//! modules.
//!
//! The files are in JSON or HCL, and the error of an invalid file has the file's name.
#![no_main]
#![allow(dead_code, unused_imports)]

#[path = "../../bin/src/config/mod.rs"]
mod config;
#[path = "../../bin/src/flag.rs"]
mod flag;
#[path = "../../bin/src/text.rs"]
mod text;

use std::path::Path;

use libfuzzer_sys::fuzz_target;

use config::{
    addr::Host,
    files::Format,
    plan::{Mode, Plan},
    settings::Settings,
};

fuzz_target!(|data: &[u8]| {
    let Ok(data) = std::str::from_utf8(data) else { return };
    check(data, Format::Json, "a.json");
    check(data, Format::Hcl, "a.hcl");
});

fn check(data: &str, format: Format, name: &str) {
    // A zero byte splits the input into two files, which are merged as in a `-config-dir`.
    let mut s = Settings::default();
    for part in data.split('\0').take(2) {
        if let Err(e) = s.add_text(Path::new(name), format, part) {
            let text = e.to_string();
            assert!(text.starts_with(&format!("{name}: ")), "{text}");
            return;
        }
    }
    for mode in [Mode::Normal, Mode::Dev] {
        match Plan::new(mode, s.clone(), &Host::default()) {
            Ok(_) => {}
            Err(e) => assert!(!e.to_string().is_empty()),
        }
    }
}
