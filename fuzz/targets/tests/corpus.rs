//! Regression tests that replay the saved fuzz corpus, and a fixed number of mutations of it, on
//! stable Rust. Fuzzing takes too long for a test run, but the inputs that it found do not.
#![allow(missing_docs, clippy::unwrap_used, reason = "test code")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::path::PathBuf;
use treering_fuzz_targets::{TARGETS, Target, mutate};

/// A larger allocation is assumed to come from an unvalidated length field.
const ALLOCATION_BYTES_MAX: usize = 256 << 20;
/// Number of mutations per target, chosen so that the test takes a few seconds.
const MUTATIONS: u64 = 400;

/// Wraps the system allocator and limits the size of each allocation.
struct BoundedAllocator;

// SAFETY: every method either forwards to the system allocator or aborts.
unsafe impl GlobalAlloc for BoundedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        assert_bounded(layout.size());
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        assert_bounded(layout.size());
        // SAFETY: the caller upholds the contract of `alloc_zeroed`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        assert_bounded(size);
        // SAFETY: the caller upholds the contract of `realloc`.
        unsafe { System.realloc(pointer, layout, size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: BoundedAllocator = BoundedAllocator;

/// Aborts the process if `bytes` exceeds the limit, because an allocator must not unwind. The tests
/// print each target and input before running it.
fn assert_bounded(bytes: usize) {
    if bytes > ALLOCATION_BYTES_MAX {
        eprintln!("allocation of {bytes} bytes exceeds the limit of {ALLOCATION_BYTES_MAX} bytes");
        std::process::abort();
    }
}

/// Returns the names and contents of the target's saved inputs, sorted by name.
fn corpus(target: &Target) -> Vec<(String, Vec<u8>)> {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../corpus").join(target.name);
    let mut inputs: Vec<_> = std::fs::read_dir(&directory)
        .unwrap_or_else(|error| panic!("{}: {error}", directory.display()))
        .map(|entry| {
            let entry = entry.unwrap();
            let name = entry.file_name().to_string_lossy().into_owned();
            (name, std::fs::read(entry.path()).unwrap())
        })
        .collect();
    inputs.sort();
    inputs
}

/// The corpus includes the inputs that triggered past bugs.
#[test]
fn saved_inputs_pass() {
    let mut total = 0;
    for target in TARGETS {
        let inputs = corpus(target);
        assert!(!inputs.is_empty(), "{} has no corpus", target.name);
        for (name, input) in &inputs {
            // If the target fails, the last line of output identifies the input.
            println!("{} {name}", target.name);
            (target.run)(input);
        }
        total += inputs.len();
        println!("{:12} {} inputs", target.name, inputs.len());
    }
    println!("{total} inputs across {} targets", TARGETS.len());
}

/// The seeds are fixed, so every run tests the same mutations.
#[test]
fn mutations_of_saved_inputs_pass() {
    for (number, target) in TARGETS.iter().enumerate() {
        let corpus: Vec<Vec<u8>> = corpus(target).into_iter().map(|(_, input)| input).collect();
        for round in 0..MUTATIONS {
            let seed = (number as u64) << 32 | round;
            println!("{} seed {seed}", target.name);
            (target.run)(&mutate(seed, &corpus));
        }
    }
}

/// The seed inputs come from the engine's own encoders, so this also checks that the encoders are
/// deterministic.
#[test]
fn seed_inputs_are_deterministic_and_pass() {
    for target in TARGETS {
        let seeds = (target.seeds)();
        assert!(seeds.len() > 2, "{}", target.name);
        assert_eq!(seeds, (target.seeds)(), "{}", target.name);
        seeds.iter().for_each(|seed| (target.run)(seed));
    }
}
