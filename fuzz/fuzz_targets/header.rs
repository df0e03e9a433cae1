//! libFuzzer entry point for the `header` target of `treering-fuzz-targets`.
#![no_main]
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let target = treering_fuzz_targets::target("header").expect("unknown fuzz target");
    (target.run)(data);
});
