//! Integration tests of the public API. They share one binary, which saves most of their build
//! time. Tests that change process-wide state have binaries of their own.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests fail by panicking, and use real files and threads"
)]

#[path = "../common/mod.rs"]
mod common;

mod backups;
mod caches;
mod change_feed;
mod change_feed_crashes;
mod change_feed_randomized;
mod checkpoint;
mod compaction_filters;
mod corrupt_ranges;
mod corruption;
mod drop_keyspace;
mod events;
mod faults;
mod get_async;
mod idle_compaction;
mod indexed_batch;
mod ingest;
mod ingest_races;
mod introspection;
mod keyspace_options;
mod large_batches;
mod limits;
mod merges;
mod page_cache;
mod prefix_filters;
mod range_deletes;
mod read_only;
mod reads;
mod seeks;
mod shorthands;
mod threads;
mod tombstone_runs;
mod transactions;
mod ttl;
