//! Regression tests that replay the saved fuzz corpus, and a fixed number of mutations of it, on
//! stable Rust. Fuzzing takes too long for a test run, but the inputs that it found do not.
#![allow(missing_docs, clippy::unwrap_used, reason = "test code")]

use std::path::PathBuf;
use treering_fuzz_targets::{TARGETS, Target, VALID_SEEDS, mutate};

/// Number of mutations per target, chosen so that the test takes a few seconds.
const MUTATIONS: u64 = 400;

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

/// The seed inputs come from the real encoders, so this also checks that the encoders are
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

/// A target whose seeds are all rejected would test only the first check of its parser.
#[test]
fn generated_and_saved_seeds_are_accepted() {
    for (target, accepts) in VALID_SEEDS {
        let saved = corpus(target).into_iter().filter(|(name, _)| name.starts_with("seed-"));
        let generated = (0..).map(|number| format!("generated {number}")).zip((target.seeds)());
        for (name, input) in generated.chain(saved) {
            assert!(accepts(&input), "{} rejects {name}", target.name);
        }
    }
}
