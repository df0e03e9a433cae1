//! A database on the simulated disk, with a manual clock and no background threads.

use crate::common::{Random, has_extension};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::io::{Disk, OpenMode};
use treering_lsm::{Clock, Db, Environment, KeyspaceStats, ManualClock, Options};

pub(crate) const MIB: u64 = 1 << 20;

pub(crate) struct Fixture {
    pub(crate) disk: SimDisk,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) db: Db,
}

/// Returns options with memtables and tables of 1 MiB.
pub(crate) fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 16 * MIB;
    options.write_buffer_bytes = Some(MIB);
    options.default_keyspace.table_bytes = MIB;
    options.default_keyspace.level_base_bytes = 4 * MIB;
    options
}

pub(crate) fn key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Returns an incompressible value that is determined by `seed`.
pub(crate) fn value(seed: u64, bytes: usize) -> Vec<u8> {
    let mut random = Random::new(seed);
    let words = std::iter::repeat_with(|| random.next_u64().to_le_bytes());
    words.take(bytes.div_ceil(8)).collect::<Vec<_>>().as_flattened()[..bytes].to_vec()
}

/// Returns the total size of the files in a directory of the real file system.
pub(crate) fn directory_bytes(path: &Path) -> u64 {
    let sizes = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().metadata());
    // A file may be deleted after it is listed.
    sizes.flatten().map(|metadata| metadata.len()).sum()
}

/// Matches the disk calls on files with this extension.
pub(crate) fn files(extension: &'static str) -> impl Fn(Call, &Path) -> bool + Copy {
    move |_, path| has_extension(path, extension)
}

/// Returns true on the threads that run automatic compactions.
pub(crate) fn is_compaction_thread() -> bool {
    std::thread::current().name().is_some_and(|name| name.starts_with("treering-compact"))
}

impl Fixture {
    pub(crate) fn new(options: &Options) -> Fixture {
        Fixture::open(SimDisk::new(1), "/db", options)
    }

    pub(crate) fn open(disk: SimDisk, path: &str, options: &Options) -> Fixture {
        let clock = Arc::new(ManualClock::default());
        let mut environment = Environment::manual(Arc::new(disk.clone()));
        environment.clock = Arc::clone(&clock) as Arc<dyn Clock>;
        Fixture { disk, clock, db: Db::open_in(environment, path, options.clone()).unwrap() }
    }

    pub(crate) fn reopen(self, options: &Options) -> Fixture {
        self.db.close().unwrap();
        Fixture::open(self.disk, "/db", options)
    }

    /// Puts `value(number, bytes)` at each key, and flushes.
    pub(crate) fn fill(&self, numbers: impl IntoIterator<Item = u64>, bytes: usize) {
        for number in numbers {
            self.db.put(&key(number), &value(number, bytes)).unwrap();
            self.run_jobs();
        }
        self.db.flush().unwrap();
        self.run_jobs();
    }

    pub(crate) fn run_jobs(&self) {
        assert!((0..10_000).any(|_| !self.db.step().unwrap()), "background work does not end");
    }

    /// Lets 20 s pass, with the checks that the background threads make every 10 s.
    pub(crate) fn idle(&self) {
        for _ in 0..2 {
            self.clock.sleep(Duration::from_secs(10));
            self.run_jobs();
        }
    }

    pub(crate) fn paths(&self, extension: &str) -> Vec<PathBuf> {
        let mut names = self.disk.list(Path::new("/db")).unwrap();
        names.retain(|name| name.ends_with(extension));
        names.sort();
        names.iter().map(|name| Path::new("/db").join(name)).collect()
    }

    pub(crate) fn file_bytes(&self, extension: &str) -> u64 {
        let size = |path: &PathBuf| self.disk.open(path, OpenMode::READ).unwrap().size().unwrap();
        self.paths(extension).iter().map(size).sum()
    }

    /// Returns the size of the tables and blob files in the directory.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.file_bytes(".sst") + self.file_bytes(".blob")
    }

    /// Returns the size of all files in the directory.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.file_bytes("")
    }

    pub(crate) fn stats(&self) -> KeyspaceStats {
        self.db.stats().keyspaces.remove(0)
    }

    /// Asserts that a scan returns exactly what `fill` wrote at these keys.
    pub(crate) fn assert_contains(&self, numbers: impl IntoIterator<Item = u64>, bytes: usize) {
        let mut cursor = self.db.default_keyspace().cursor(&Default::default()).unwrap();
        cursor.seek_to_first().unwrap();
        for number in numbers {
            assert_eq!(cursor.key(), key(number));
            assert!(cursor.value() == value(number, bytes), "wrong value for key {number}");
            cursor.next().unwrap();
        }
        assert!(!cursor.valid());
    }
}
