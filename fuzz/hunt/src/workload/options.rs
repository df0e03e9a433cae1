//! Options and names for test databases. The size limits are tiny, so that a few thousand writes
//! fill four or more levels.

use super::blobs::BlobListener;
use crate::runner::Random;
use std::sync::Arc;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{Append, Compression, Db, Environment, FilterPolicy, KeyspaceOptions, Options};

/// The names of the two keyspaces that most test databases have.
pub const KEYSPACE_NAMES: [&str; 2] = ["default", "other"];

/// Returns the name for a keyspace number, for suites that create any number of keyspaces.
pub fn keyspace_name(number: usize) -> String {
    if number == 0 { KEYSPACE_NAMES[0].to_owned() } else { format!("keyspace {number}") }
}

/// The database's directory on a simulated disk.
pub const DIRECTORY: &str = "/db";

/// Returns options with tiny size limits and the `Append` merge operator.
pub fn tiny_options() -> Options {
    let mut keyspace = KeyspaceOptions::default();
    keyspace.block_bytes = 1 << 10;
    keyspace.table_bytes = 16 << 10;
    keyspace.level_base_bytes = 16 << 10;
    keyspace.level_fanout = 2;
    keyspace.level0_tables = 2;
    keyspace.merge_operator = Some(Append::NAME.to_owned());
    let mut options = Options::default();
    options.memory_limit = 4 << 20;
    options.write_buffer_bytes = Some(16 << 10);
    options.default_keyspace = keyspace;
    options
}

/// Returns the options of the second keyspace, which differ in compression, filter and block size.
pub fn other_keyspace_options() -> KeyspaceOptions {
    let mut keyspace = tiny_options().default_keyspace;
    keyspace.compression = [Compression::Zstd; 7];
    keyspace.filter = FilterPolicy::Standard { bits: 10 };
    keyspace.block_bytes = 4 << 10;
    keyspace
}

/// Returns random keyspace options, with tiny size limits and the `Append` merge operator.
pub fn random_keyspace_options(random: &mut Random) -> KeyspaceOptions {
    let mut options = KeyspaceOptions::default();
    options.block_bytes = *random.pick(&[1 << 10, 1 << 10, 4 << 10]);
    options.table_bytes = *random.pick(&[16 << 10, 16 << 10, 64 << 10]);
    options.level_base_bytes = 16 << 10;
    options.level_fanout = *random.pick(&[2, 2, 4]);
    options.merge_operator = Some(Append::NAME.to_owned());
    options.level0_tables = *random.pick(&[1, 2, 4]);
    let [none, lz4, zstd] = [Compression::None, Compression::Lz4, Compression::Zstd];
    options.compression = *random.pick(&[
        [none; 7],
        [none, lz4, lz4, lz4, lz4, lz4, lz4],
        [none, none, none, lz4, lz4, zstd, zstd],
    ]);
    options.filter = *random.pick(&[
        FilterPolicy::None,
        FilterPolicy::Blocked { bits: 10 },
        FilterPolicy::Blocked { bits: 3 },
        FilterPolicy::Standard { bits: 8 },
    ]);
    if options.filter != FilterPolicy::None {
        options.prefix_bytes = *random.pick(&[None, Some(1), Some(3), Some(4)]);
    }
    options
}

/// Returns an environment on a simulated disk, with a manual clock and manual background work. Its
/// jobs are counted by [`count_blob_jobs`](super::count_blob_jobs).
pub fn manual_environment(disk: &SimDisk) -> Environment {
    Environment::manual(Arc::new(disk.clone())).with_listener(Arc::new(BlobListener))
}

/// Opens the database in [`DIRECTORY`] on a simulated disk, with a manual clock and manual
/// background work.
///
/// # Errors
/// Returns the errors of [`Db::open_in`].
pub fn open(disk: &SimDisk, options: &Options) -> treering_lsm::Result<Db> {
    Db::open_in(manual_environment(disk), DIRECTORY, options.clone())
}
