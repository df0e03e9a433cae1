//! The configurations under which a list of operations runs. A configuration selects the database
//! options, the storage backend, and the extra actions between operations. The actions include
//! setting guard keys, which are keys at which tables are split.

use crate::runner::Random;
use crate::workload::{
    BlobOptions, keyspace_name, other_keyspace_options, random_keyspace_options, tiny_options,
};
use std::sync::Arc;
use treering_lsm::base::options::TTL_MAX;
use treering_lsm::{
    CompactionFilter, Compression, Durability, FilterDecision, FilterEntry, FilterPolicy,
    IoBackend, KeyspaceOptions, Options,
};

/// Where the files are stored, and which threads do the background work.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Backend {
    /// The simulated disk, with background work on the calling thread. This is deterministic.
    Sim,
    /// The simulated disk, with background threads.
    SimThreads,
    /// Files in a temporary directory, with background threads.
    Files(IoBackend),
}

/// How the database stops at the end of a phase.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Shutdown {
    Close,
    Kill,
}

/// One way to run a list of operations. Unless noted otherwise, a `*_one_in` field of N runs its
/// action before one in N operations on average, and 0 disables the action.
#[derive(Clone, Debug)]
pub(super) struct Config {
    pub(super) name: String,
    pub(super) backend: Backend,
    pub(super) options: Options,
    /// The options of the keyspaces that the list creates.
    pub(super) keyspace_options: KeyspaceOptions,
    /// True if each option change in the list also picks new blob options.
    pub(super) changes_blob_options: bool,
    /// The seed for the extra actions and for the simulated disk.
    pub(super) seed: u64,
    pub(super) background_steps: u64,
    pub(super) step_one_in: u64,
    pub(super) flush_one_in: u64,
    pub(super) compact_one_in: u64,
    pub(super) compact_range_one_in: u64,
    pub(super) guards_one_in: u64,
    pub(super) checkpoint_one_in: u64,
    /// The ways in which the database may stop at the end of a phase. If empty, it never restarts.
    pub(super) shutdowns: Vec<Shutdown>,
    /// One in this many phases ends with a restart.
    pub(super) shutdown_one_in: u64,
    /// One in this many reads disables `fill_cache` or `read_ahead`, respectively.
    pub(super) no_fill_cache_one_in: u64,
    pub(super) no_read_ahead_one_in: u64,
}

/// A compaction filter that keeps every entry.
#[derive(Debug)]
struct KeepAll;

impl CompactionFilter for KeepAll {
    fn filter(&self, _: &FilterEntry<'_>) -> FilterDecision {
        FilterDecision::Keep
    }
}

/// The number of keyspaces that get the filter, which is as many as a list can have.
const FILTERED_KEYSPACE_COUNT: usize = 4;

impl Config {
    fn tiny(name: &str, seed: u64) -> Config {
        let mut config = Config {
            name: name.to_owned(),
            backend: Backend::Sim,
            options: tiny_options(),
            keyspace_options: other_keyspace_options(),
            changes_blob_options: false,
            seed,
            background_steps: 1,
            step_one_in: 8,
            flush_one_in: 0,
            compact_one_in: 0,
            compact_range_one_in: 0,
            guards_one_in: 0,
            checkpoint_one_in: 0,
            shutdowns: Vec::new(),
            shutdown_one_in: 1,
            no_fill_cache_one_in: 0,
            no_read_ahead_one_in: 0,
        };
        config.set_blob_options(BlobOptions::OFF);
        config
    }

    fn set_blob_options(&mut self, blobs: BlobOptions) {
        self.update_keyspaces(|keyspace| blobs.apply_to(keyspace));
    }

    /// Applies `change` to the options of all keyspaces.
    fn update_keyspaces(&mut self, change: impl Fn(&mut KeyspaceOptions)) {
        change(&mut self.options.default_keyspace);
        change(&mut self.keyspace_options);
    }

    fn add_keep_all_filters(&mut self) {
        let filter = |keyspace_index| -> (String, Arc<dyn CompactionFilter>) {
            (keyspace_name(keyspace_index), Arc::new(KeepAll))
        };
        self.options.compaction_filters.extend((0..FILTERED_KEYSPACE_COUNT).map(filter));
    }

    /// Switches to real files. Flushes and opens then wait for the disk, so this makes them less
    /// frequent.
    fn use_real_files(&mut self, io_backend: IoBackend) {
        self.backend = Backend::Files(io_backend);
        self.options.write_buffer_bytes = Some(64 << 10);
        (self.shutdowns, self.shutdown_one_in) = (vec![Shutdown::Close], 4);
    }

    /// Returns true if the same list always produces the same I/O trace.
    pub(super) fn is_deterministic(&self) -> bool {
        self.backend == Backend::Sim
    }
}

/// The name of a fixed configuration, and a function that derives it from the baseline.
type Variation = (&'static str, fn(&mut Config));

/// The configurations that every list runs under. Each differs from the first in one respect, so
/// that a mismatch points to its cause.
const FIXED_VARIATIONS: [Variation; 52] = [
    ("tiny", |_| {}),
    ("default options", |config| config.options = Options::default()),
    ("16 MiB", |config| config.options.memory_limit = 16 << 20),
    ("write buffer 64 KiB", |config| config.options.write_buffer_bytes = Some(64 << 10)),
    ("write buffer 1 MiB", |config| config.options.write_buffer_bytes = Some(1 << 20)),
    ("blocks of 64 KiB", |config| {
        config.update_keyspaces(|keyspace| keyspace.block_bytes = 64 << 10)
    }),
    ("blocks of 1 MiB", |config| {
        config.update_keyspaces(|keyspace| keyspace.block_bytes = 1 << 20)
    }),
    ("tables of 64 KiB", |config| {
        config.update_keyspaces(|keyspace| keyspace.table_bytes = 64 << 10)
    }),
    ("tables of 1 MiB", |config| {
        config.update_keyspaces(|keyspace| keyspace.table_bytes = 1 << 20)
    }),
    ("level base 256 KiB", |config| {
        config.update_keyspaces(|keyspace| keyspace.level_base_bytes = 256 << 10)
    }),
    ("fanout 10", |config| config.update_keyspaces(|keyspace| keyspace.level_fanout = 10)),
    ("fanout 100", |config| config.update_keyspaces(|keyspace| keyspace.level_fanout = 100)),
    ("one L0 table", |config| config.update_keyspaces(|keyspace| keyspace.level0_tables = 1)),
    ("64 L0 tables", |config| config.update_keyspaces(|keyspace| keyspace.level0_tables = 64)),
    ("no compression", |config| {
        config.update_keyspaces(|keyspace| keyspace.compression = [Compression::None; 7])
    }),
    ("LZ4", |config| {
        config.update_keyspaces(|keyspace| keyspace.compression = [Compression::Lz4; 7])
    }),
    ("Zstandard", |config| {
        config.update_keyspaces(|keyspace| keyspace.compression = [Compression::Zstd; 7])
    }),
    ("compression by level", |config| {
        let [none, lz4, zstd] = [Compression::None, Compression::Lz4, Compression::Zstd];
        config.update_keyspaces(|keyspace| {
            keyspace.compression = [zstd, none, lz4, none, lz4, zstd, none]
        });
    }),
    ("no filter", |config| {
        config.update_keyspaces(|keyspace| keyspace.filter = FilterPolicy::None)
    }),
    ("1-byte prefix filters", |config| {
        config.update_keyspaces(|keyspace| keyspace.prefix_bytes = Some(1))
    }),
    ("4-byte prefix filters", |config| {
        config.update_keyspaces(|keyspace| keyspace.prefix_bytes = Some(4))
    }),
    ("blocked filter, 1 bit", |config| {
        config.update_keyspaces(|keyspace| keyspace.filter = FilterPolicy::Blocked { bits: 1 })
    }),
    ("blocked filter, 40 bits", |config| {
        config.update_keyspaces(|keyspace| keyspace.filter = FilterPolicy::Blocked { bits: 40 })
    }),
    ("standard filter, 1 bit", |config| {
        config.update_keyspaces(|keyspace| keyspace.filter = FilterPolicy::Standard { bits: 1 })
    }),
    ("standard filter, 20 bits", |config| {
        config.update_keyspaces(|keyspace| keyspace.filter = FilterPolicy::Standard { bits: 20 })
    }),
    ("direct", |config| config.options.direct_io = true),
    ("change log", |config| {
        config.options.change_log_bytes = 256 << 10;
        config.shutdowns = vec![Shutdown::Close, Shutdown::Kill];
    }),
    ("TTL of 100 years", |config| config.update_keyspaces(|keyspace| keyspace.ttl = Some(TTL_MAX))),
    ("keep-all compaction filter", Config::add_keep_all_filters),
    ("guard keys", |config| config.guards_one_in = 50),
    ("checkpoints", |config| config.checkpoint_one_in = 200),
    ("durability Sync", |config| config.options.durability = Durability::Sync),
    ("durability None", |config| config.options.durability = Durability::None),
    ("no background steps", |config| config.background_steps = 0),
    ("many background steps", |config| (config.background_steps, config.step_one_in) = (8, 1)),
    ("flushes", |config| config.flush_one_in = 10),
    ("compactions", |config| config.compact_one_in = 40),
    ("range compactions", |config| config.compact_range_one_in = 15),
    ("closes", |config| config.shutdowns = vec![Shutdown::Close]),
    ("kills", |config| config.shutdowns = vec![Shutdown::Kill]),
    ("closes and kills, Sync, direct I/O", |config| {
        config.shutdowns = vec![Shutdown::Close, Shutdown::Kill];
        config.options.durability = Durability::Sync;
        config.options.direct_io = true;
    }),
    ("no cache filling, no read ahead", |config| {
        (config.no_fill_cache_one_in, config.no_read_ahead_one_in) = (1, 1)
    }),
    ("threads", |config| {
        config.backend = Backend::SimThreads;
        config.shutdowns = vec![Shutdown::Close, Shutdown::Kill];
    }),
    ("uring files", |config| {
        config.use_real_files(IoBackend::Uring);
        config.options.direct_io = true;
    }),
    ("posix files", |config| {
        config.use_real_files(IoBackend::Posix);
        config.compact_range_one_in = 500;
    }),
    ("blob files", |config| config.set_blob_options(BlobOptions::SMALLEST)),
    ("compressed blob files, 8 inline bytes", |config| {
        config.set_blob_options(BlobOptions {
            min_bytes: Some(40),
            inline_bytes: 8,
            is_uncompressed: false,
        })
    }),
    ("changing blob options, compactions", |config| {
        config.set_blob_options(BlobOptions::SMALLEST);
        (config.changes_blob_options, config.compact_one_in) = (true, 100);
    }),
    ("blob files, compaction filter, checkpoints", |config| {
        config.set_blob_options(BlobOptions::SMALLEST);
        config.add_keep_all_filters();
        config.checkpoint_one_in = 200;
    }),
    ("blob files, threads", |config| {
        config.set_blob_options(BlobOptions::SMALLEST);
        config.backend = Backend::SimThreads;
        config.shutdowns = vec![Shutdown::Close, Shutdown::Kill];
    }),
    ("blob files, uring files", |config| {
        config.set_blob_options(BlobOptions::SMALLEST);
        config.use_real_files(IoBackend::Uring);
        config.options.direct_io = true;
    }),
    ("blob files, posix files", |config| {
        config.set_blob_options(BlobOptions::SMALLEST);
        config.use_real_files(IoBackend::Posix);
    }),
];

/// Returns the fixed configurations. The first is the baseline that the others are compared with.
pub(super) fn fixed_configs() -> Vec<Config> {
    let build = |(number, (name, change)): (usize, &Variation)| {
        let mut config = Config::tiny(name, number as u64);
        change(&mut config);
        config
    };
    FIXED_VARIATIONS.iter().enumerate().map(build).collect()
}

/// Returns a random configuration.
pub(super) fn random_config(random: &mut Random) -> Config {
    let mut config = Config::tiny("random", random.next_u64());
    let options = &mut config.options;
    options.write_buffer_bytes = Some(16 << 10 << random.below(6));
    options.memory_limit = 4 << 20 << random.below(5);
    options.direct_io = random.one_in(3);
    options.change_log_bytes = *random.pick(&[0, 0, 64 << 10]);
    options.default_keyspace = random_keyspace_options(random);
    config.keyspace_options = random_keyspace_options(random);
    let no_compression = Compression::None;
    let codecs = [no_compression, Compression::Lz4, Compression::Zstd];
    let (compression, block_shift, table_shift) =
        ([no_compression; 7].map(|_| *random.pick(&codecs)), random.below(8), random.below(5));
    config.options.default_keyspace.compression = compression;
    config.options.default_keyspace.block_bytes = 1 << 10 << block_shift;
    config.keyspace_options.table_bytes = 16 << 10 << table_shift;
    let random_one_in = |random: &mut Random, max: u64| match random.one_in(2) {
        true => 0,
        false => 2 + random.below(max),
    };
    config.background_steps = random.below(4);
    config.step_one_in = 1 + random.below(20);
    config.flush_one_in = random_one_in(random, 60);
    config.compact_one_in = random_one_in(random, 200);
    config.compact_range_one_in = random_one_in(random, 60);
    config.guards_one_in = random_one_in(random, 200);
    config.checkpoint_one_in = 20 * random_one_in(random, 50);
    if random.one_in(4) {
        config.update_keyspaces(|options| options.ttl = Some(TTL_MAX));
    }
    if random.one_in(4) {
        config.add_keep_all_filters();
    }
    config.no_fill_cache_one_in = random_one_in(random, 3);
    config.no_read_ahead_one_in = random_one_in(random, 3);
    let shutdowns =
        [&[][..], &[Shutdown::Close], &[Shutdown::Kill], &[Shutdown::Close, Shutdown::Kill]];
    config.shutdowns = random.pick(&shutdowns).to_vec();
    // `Durability::None` loses writes on a restart, so use it only if there are no restarts.
    let modes = [Durability::Buffered, Durability::Sync, Durability::None];
    let allowed_modes = if config.shutdowns.is_empty() { &modes[..] } else { &modes[..2] };
    config.options.durability = *random.pick(allowed_modes);
    if random.one_in(10) {
        config.backend = Backend::SimThreads;
        config.options.background_jobs = Some(2 + random.below(3) as usize);
    }
    // A separate generator, so that blob options do not change the other choices of a seed.
    let mut blob_random = Random::scrambled(!config.seed);
    config.set_blob_options(BlobOptions::random_or_off(&mut blob_random));
    config.changes_blob_options = blob_random.one_in(2);
    config
}
