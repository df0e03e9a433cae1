//! Helpers for the scenarios: a virtual clock, tiny options, and tracking of acknowledged writes.

use shuttle::thread::JoinHandle;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use treering_lsm::base::clock::Clock;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Background, Compression, Db, Durability, Environment, Keyspace, KeyspaceOptions, Options,
    Result, WriteOptions,
};

/// A virtual clock that advances whenever it is read. Sleeping yields to the other threads.
#[derive(Debug, Default)]
struct StepClock {
    nanos: AtomicU64,
}

impl Clock for StepClock {
    fn now(&self) -> Duration {
        Duration::from_nanos(self.nanos.fetch_add(10_000, Ordering::Relaxed))
    }

    fn sleep(&self, duration: Duration) {
        self.nanos.fetch_add(duration.as_nanos() as u64, Ordering::Relaxed);
        shuttle::thread::yield_now();
    }
}

pub fn keyspace_options() -> KeyspaceOptions {
    let mut keyspace = KeyspaceOptions::default();
    keyspace.block_bytes = 1 << 10;
    keyspace.table_bytes = 16 << 10;
    keyspace.level_base_bytes = 16 << 10;
    keyspace.level_fanout = 2;
    keyspace.level0_tables = 2;
    keyspace.compression = [Compression::None; 7];
    keyspace
}

pub fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 4 << 20;
    options.write_buffer_bytes = Some(16 << 10);
    options.background_jobs = Some(2);
    options.default_keyspace = keyspace_options();
    options
}

fn environment(disk: &SimDisk, background: Background) -> Environment {
    let mut environment = Environment::manual(Arc::new(disk.clone()));
    environment.clock = Arc::new(StepClock::default());
    environment.background = background;
    environment
}

/// Opens a database with background threads.
pub fn open(disk: &SimDisk) -> Db {
    Db::open_in(environment(disk, Background::Threads), "/db", options()).unwrap()
}

/// Opens a database without background threads, to inspect its contents.
pub fn open_manual(disk: &SimDisk) -> Db {
    Db::open_in(environment(disk, Background::Manual), "/db", options()).unwrap()
}

pub fn spawn(body: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    shuttle::thread::spawn(body)
}

pub fn join(threads: Vec<JoinHandle<()>>) {
    threads.into_iter().for_each(|thread| thread.join().unwrap());
}

pub fn write_options(durability: Durability) -> WriteOptions {
    WriteOptions { durability: Some(durability) }
}

/// Returns a value that starts with `round` and is padded to `length` bytes.
pub fn value(round: u64, length: usize) -> Vec<u8> {
    let mut bytes = round.to_be_bytes().to_vec();
    bytes.resize(length.max(8), b'x');
    bytes
}

/// Returns the round stored under `key`, or 0 if the key is absent.
pub fn round(keyspace: &Keyspace, key: &[u8]) -> Result<u64> {
    Ok(keyspace.get(key)?.map_or(0, |value| round_of(&value)))
}

pub fn round_of(value: &[u8]) -> u64 {
    u64::from_be_bytes(value[..8].try_into().unwrap())
}

/// Tracks the last attempted and the last acknowledged round of a key that has a single writer.
#[derive(Clone, Default)]
pub struct WriteTracker {
    rounds: Arc<(AtomicU64, AtomicU64)>,
}

impl WriteTracker {
    pub fn acknowledged(&self) -> u64 {
        self.rounds.1.load(Ordering::Relaxed)
    }

    /// Runs `write`, recording `round` as attempted and, on success, as acknowledged.
    pub fn write(&self, round: u64, write: impl FnOnce() -> Result<()>) -> Result<()> {
        self.rounds.0.store(round, Ordering::Relaxed);
        write()?;
        self.rounds.1.store(round, Ordering::Relaxed);
        Ok(())
    }

    /// Panics unless `found` is between `acknowledged` and the last attempted round. The caller
    /// must sample `acknowledged` before it starts the read.
    pub fn check(&self, acknowledged: u64, found: u64) {
        let tried = self.rounds.0.load(Ordering::Relaxed);
        assert!(found >= acknowledged, "read round {found}, but {acknowledged} was acknowledged");
        assert!(found <= tried, "read round {found}, but the last attempt was {tried}");
    }
}
