//! The choices that apply to a whole case on the simulated disk.

use crate::runner::Random;
use crate::workload::tiny_options;
use std::time::Duration;
use treering_lsm::base::options::DISK_QUOTA_MIN;
use treering_lsm::{Append, KeyspaceOptions, Options};

/// The keyspaces, of which a case uses the first few.
pub(super) const KEYSPACES: [&str; 4] = ["default", "second", "expiring", "fourth"];
/// The number of the keyspace that has a TTL.
pub(super) const EXPIRING: u8 = 2;
pub(super) const TTL: Duration = Duration::from_secs(120);

/// The order in which new keys are written.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeyOrder {
    Ascending,
    Descending,
    Scattered,
}

/// The sizes of memtables and tables, before the database scales them to the volume.
#[derive(Clone, Copy, Debug)]
enum Sizes {
    Default,
    Tiny,
    Small,
}

#[derive(Debug)]
pub(super) struct Config {
    /// The size of the volume, or the quota on a larger volume.
    pub(super) capacity_bytes: u64,
    pub(super) is_quota: bool,
    /// Files take space in multiples of this.
    pub(super) block_bytes: u64,
    pub(super) has_threads: bool,
    pub(super) has_other_program: bool,
    pub(super) has_pins: bool,
    pub(super) has_bulk_writes: bool,
    pub(super) has_manual_compactions: bool,
    pub(super) keyspace_count: u8,
    pub(super) key_order: KeyOrder,
    pub(super) key_bytes: usize,
    /// Each value is up to twice one of these sizes.
    pub(super) value_bytes: [u64; 2],
    pub(super) is_compressible: bool,
    pub(super) overwrite_percent: u64,
    /// The number of calls of `Db::step` per 1,000 batches.
    pub(super) step_weight: u64,
    /// One in this many writes is synced.
    pub(super) sync_one_in: u64,
    sizes: Sizes,
    blob_min_bytes: Option<u32>,
    change_log_bytes: u64,
}

impl Config {
    pub(super) fn random(random: &mut Random, has_threads: bool) -> Config {
        let is_quota = random.one_in(6);
        let capacity_bytes = match is_quota {
            true => DISK_QUOTA_MIN,
            false => (*random.pick(&[2, 2, 2, 2, 3, 3, 4, 8]) << 20) + random.below(1 << 18),
        };
        // Small values and tiny tables make a large volume slow to fill.
        let is_large = capacity_bytes >= 8 << 20;
        let value_sizes: &[u64] =
            if is_large { &[350, 1_000, 10_000, 40_000] } else { &[30, 150, 350, 1_000, 6_000] };
        let small_sizes = if is_large { Sizes::Small } else { Sizes::Tiny };
        Config {
            capacity_bytes,
            is_quota,
            has_threads,
            has_other_program: !is_quota && random.one_in(3),
            has_pins: random.one_in(2),
            has_bulk_writes: random.one_in(2),
            has_manual_compactions: random.one_in(3),
            keyspace_count: *random.pick(&[1, 2, 2, 3, 4]),
            key_order: *random.pick(&[
                KeyOrder::Ascending,
                KeyOrder::Descending,
                KeyOrder::Scattered,
                KeyOrder::Scattered,
            ]),
            key_bytes: *random.pick(&[8, 8, 24, 100]),
            value_bytes: [*random.pick(value_sizes), *random.pick(value_sizes)],
            is_compressible: random.one_in(4),
            overwrite_percent: *random.pick(&[0, 10, 50]),
            step_weight: *random.pick(&[0, 30, 300, 2_000]),
            sync_one_in: *random.pick(&[2, 30, u64::MAX]),
            sizes: *random.pick(&[Sizes::Default, Sizes::Default, small_sizes]),
            blob_min_bytes: *random.pick(&[None, Some(100), Some(768), Some(768)]),
            change_log_bytes: *random.pick(&[0, 0, 0, capacity_bytes / 64, capacity_bytes / 16]),
            block_bytes: *random.pick(&[1, 4096, 4096]),
        }
    }

    pub(super) fn options(&self) -> Options {
        let mut options = match self.sizes {
            Sizes::Default => Options::default(),
            Sizes::Tiny | Sizes::Small => tiny_options(),
        };
        options.default_keyspace = self.keyspace_options(0);
        if let Sizes::Small = self.sizes {
            options.write_buffer_bytes = Some(128 << 10);
        }
        options.disk_quota = self.is_quota.then_some(self.capacity_bytes);
        options.change_log_bytes = self.change_log_bytes;
        options.background_jobs = Some(3);
        options
    }

    pub(super) fn keyspace_options(&self, keyspace: u8) -> KeyspaceOptions {
        let mut options = match self.sizes {
            Sizes::Default => KeyspaceOptions::default(),
            Sizes::Tiny | Sizes::Small => tiny_options().default_keyspace,
        };
        if let Sizes::Small = self.sizes {
            (options.table_bytes, options.level_base_bytes) = (128 << 10, 256 << 10);
            options.level_fanout = 4;
        }
        options.merge_operator = Some(Append::NAME.to_owned());
        options.blob_min_bytes = self.blob_min_bytes;
        options.ttl = (keyspace == EXPIRING).then_some(TTL);
        options
    }
}
