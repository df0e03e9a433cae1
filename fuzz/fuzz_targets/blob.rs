//! libFuzzer entry point for the `blob` target of `treering-fuzz-targets`.
#![no_main]
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let target = treering_fuzz_targets::target("blob").expect("unknown fuzz target");
    (target.run)(data);
});
