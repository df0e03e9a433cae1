//! Fuzz targets for the storage engine. There is one for each on-disk format: a function that takes
//! arbitrary bytes and panics if an invariant is violated.
//!
//! The binaries in `fuzz/fuzz_targets` run them under libFuzzer, with coverage guidance.
//! `tests/corpus.rs` replays the saved corpus and a fixed number of mutations on stable Rust. Other
//! programs can use [`TARGETS`] and [`mutate`] for longer runs.
//!
//! Every target checks these invariants:
//! 1. Corrupt input produces a typed error or a result, never a panic, an overflow or a hang.
//! 2. Memory use is bounded by the input length and the limits of the format.
//! 3. Accepted input is self-consistent: it round-trips through the encoder, and forward scans,
//!    backward scans and point lookups agree.
//!
//! Checksums would reject almost every mutation before it reached the decoders. The first byte of
//! an input can therefore request that they be [recomputed](mod@fix_checksums) first.
//!
//! These targets do not cover the cluster's network protocol, real files or threads.

mod archive;
mod batch;
mod blob;
mod block;
mod changes;
mod compression;
mod database;
mod edit;
mod filter;
pub mod fix_checksums;
mod footer;
mod fragment;
mod header;
mod index;
mod input;
mod manifest;
mod mutation;
mod operations;
mod properties;
mod samples;
mod table;
mod wal;

pub use mutation::mutate;

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Name of the libFuzzer binary and of the target's directory under `fuzz/corpus`.
    pub name: &'static str,
    /// A one-sentence summary of what must hold for every input.
    pub invariant: &'static str,
    /// Runs one input, and panics if the invariant is violated.
    pub run: fn(&[u8]),
    /// Generates inputs with the engine's own encoders, so that the corpus starts from valid data.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets. A target's position seeds its mutations, so new targets go last.
pub const TARGETS: &[Target] = &[
    block::TARGET,
    filter::TARGET,
    index::TARGET,
    footer::TARGET,
    compression::TARGET,
    properties::TARGET,
    fragment::TARGET,
    header::TARGET,
    batch::TARGET,
    edit::TARGET,
    table::TARGET,
    wal::TARGET,
    manifest::TARGET,
    changes::TARGET,
    database::TARGET,
    operations::TARGET,
    blob::TARGET,
];

/// Returns the target called `name`, if there is one.
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
