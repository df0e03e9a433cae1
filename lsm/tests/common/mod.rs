//! Helpers shared by the integration tests, most of which run on the simulated disk.
#![allow(
    dead_code,
    unreachable_pub,
    missing_docs,
    clippy::unwrap_used,
    reason = "each test binary uses only some of these helpers"
)]

pub mod recording_disk;
pub mod workload;

pub use treering_random::Random;

use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::clock::SystemClock;
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::{
    Background, Cached, Compression, Db, Environment, FilterPolicy, Keyspace, KeyspaceOptions,
    Options, ReadOptions,
};

/// Returns options with size limits so small that a few thousand writes fill 4 or more levels.
pub fn tiny_options() -> Options {
    let mut keyspace = KeyspaceOptions::default();
    keyspace.block_bytes = 1 << 10;
    keyspace.table_bytes = 16 << 10;
    keyspace.level_base_bytes = 16 << 10;
    keyspace.level_fanout = 2;
    keyspace.level0_tables = 2;
    let mut options = Options::default();
    options.memory_limit = 4 << 20;
    options.write_buffer_bytes = Some(16 << 10);
    options.default_keyspace = keyspace;
    options
}

/// The strongest compression that this build of the engine supports.
pub const STRONGEST_COMPRESSION: Compression =
    if cfg!(feature = "zstd") { Compression::Zstd } else { Compression::Lz4 };

/// Returns options for a second keyspace, whose compression, filter, block size and prefix length
/// differ from those of `tiny_options`.
pub fn other_options() -> KeyspaceOptions {
    let mut keyspace = tiny_options().default_keyspace;
    keyspace.compression = [STRONGEST_COMPRESSION; 7];
    keyspace.filter = FilterPolicy::Standard { bits: 10 };
    keyspace.block_bytes = 4 << 10;
    keyspace.prefix_bytes = Some(4);
    keyspace
}

/// Opens `/db` on `disk` with background threads and the system clock.
pub fn open_threaded(disk: &SimDisk, options: &Options) -> Db {
    let mut environment = Environment::manual(Arc::new(disk.clone()));
    environment.clock = Arc::new(SystemClock::new());
    environment.background = Background::Threads;
    Db::open_in(environment, "/db", options.clone()).unwrap()
}

/// Opens `/db` on `disk` with a manual clock and no background threads. The caller drives
/// background work with `Db::step`.
pub fn open(disk: &SimDisk, options: &Options) -> treering_lsm::Result<Db> {
    let disk: Arc<SimDisk> = Arc::new(disk.clone());
    Db::open_in(Environment::manual(disk), "/db", options.clone())
}

/// Returns true if the file name of `path` has this extension.
pub fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|it| it == extension)
}

/// Matches the disk calls of one kind on files with this extension.
pub fn calls_on(kind: Call, extension: &'static str) -> impl Fn(Call, &Path) -> bool + Copy {
    move |call, path| call == kind && has_extension(path, extension)
}

/// Matches the disk calls that make the WAL durable.
pub fn is_wal_sync(call: Call, path: &Path) -> bool {
    matches!(call, Call::Sync | Call::WriteDurable) && has_extension(path, "wal")
}

/// Asserts that the cache-only reads (`visit_cached` and `multi_get_cached`) agree with a normal
/// get for every key that they can resolve.
pub fn assert_cached_reads_match(keyspace: &Keyspace, keys: &[&[u8]], options: &ReadOptions) {
    let mut visited = vec![None; keys.len()];
    let visit = |index: usize, value: Option<&[u8]>| {
        assert_eq!(
            visited[index].replace(value.map(<[u8]>::to_vec)),
            None,
            "a key was visited twice"
        );
    };
    keyspace.visit_cached(keys, options, visit).unwrap();
    let from_cache = keyspace.multi_get_cached(keys, options);
    for ((key, visited), from_cache) in keys.iter().zip(visited).zip(from_cache) {
        let from_cache = match from_cache.unwrap() {
            Cached::Value(value) => Some(Some(value.to_vec())),
            Cached::Nothing => Some(None),
            Cached::Unknown => None,
        };
        let expected = keyspace.get_with(key, options).unwrap().map(|value| value.to_vec());
        assert!(
            [visited, from_cache].into_iter().flatten().all(|cached| cached == expected),
            "{key:?}"
        );
    }
}
