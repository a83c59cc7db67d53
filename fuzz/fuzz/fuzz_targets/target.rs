//! Runs the fuzz target that `TINA_FUZZ_TARGET` selects.
#![no_main]

use std::sync::LazyLock;

use tina_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("TINA_FUZZ_TARGET").unwrap_or_default();
    let target = TARGETS.iter().find(|target| target.name == name);
    target.expect("TINA_FUZZ_TARGET names a target of tina_fuzz::TARGETS")
});

// Some dependencies panic on corrupt files, and Tina catches these panics. Replace libFuzzer's
// aborting hook, so that they don't count as crashes.
libfuzzer_sys::fuzz_target!(
    init: std::panic::set_hook(Box::new(|panic| eprintln!("{panic}"))),
    |bytes: &[u8]| {
        (TARGET.run)(bytes);
    }
);
