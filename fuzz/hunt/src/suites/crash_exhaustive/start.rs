//! The databases on which each sequence starts.

use crate::runner::Random;
use crate::workload::{
    BlobOptions, COMMIT_COUNTER_KEY, Change, ExpiringKeyspace, History, WritePath, open,
    other_keyspace_options, tiny_options,
};
use std::sync::OnceLock;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{Durability, Error};

/// The size of each initial value. It exceeds the size of a table, so that relocating the other
/// values is worthwhile once one is overwritten.
const VALUE_BYTES: usize = 1500;

/// A closed database with the test keyspaces.
pub(super) struct Start {
    pub(super) name: &'static str,
    /// The commits that the database holds.
    pub(super) history: History,
    /// The blob options of the default keyspace: the initial ones, and then those of each change.
    pub(super) blob_options: &'static [BlobOptions],
    disk: SimDisk,
}

impl Start {
    /// Returns the databases, building them on first use.
    pub(super) fn all() -> &'static [Start] {
        const CHANGING: &[BlobOptions] = &[
            BlobOptions::SMALLEST,
            BlobOptions { inline_bytes: 4, ..BlobOptions::SMALLEST },
            BlobOptions::OFF,
        ];
        static STARTS: OnceLock<[Start; 2]> = OnceLock::new();
        STARTS.get_or_init(|| {
            [
                Start::create("an empty database", &[BlobOptions::OFF], &[]),
                Start::create("a database with blob files", CHANGING, &["a", "b", "c"]),
            ]
            .map(|start| start.expect("no fault has been injected yet"))
        })
    }

    fn create(
        name: &'static str,
        blob_options: &'static [BlobOptions],
        keys: &[&str],
    ) -> Result<Start, Error> {
        let (disk, mut history, mut options) =
            (SimDisk::new(1), History::default(), tiny_options());
        blob_options[0].apply_to(&mut options.default_keyspace);
        let db = open(&disk, &options)?;
        db.create_keyspace("other", blob_options[0].with(other_keyspace_options()))?;
        ExpiringKeyspace::default().create(&db)?;
        if !keys.is_empty() {
            let mut random = Random::scrambled(1);
            let mut value =
                || (0..VALUE_BYTES).map(|_| random.next_u64() as u8).collect::<Vec<_>>();
            let puts = keys.iter().map(|key| Change::put(0, *key, value()));
            let counters = (0..2).map(|keyspace| Change::put(keyspace, COMMIT_COUNTER_KEY, "0"));
            let commit = puts.chain(counters).collect();
            WritePath::Batch.write(&db, &mut history, commit, Durability::Sync)?;
            db.flush()?;
        }
        db.close()?;
        let disk = disk.after_power_cut(1, LossModel::DropAll);
        Ok(Start { name, history, blob_options, disk })
    }

    /// Returns a fresh copy of the database's disk.
    pub(super) fn disk(&self) -> SimDisk {
        self.disk.after_kill()
    }
}
