//! The long-running child process of the `soak` suite.
//!
//! After loading the database, it repeats rounds until its time is up. A round opens the database,
//! runs one or more disk-full cycles under load, closes the database and checks for leaks. It then
//! lets a second process write to the database and kills that process.

#![allow(clippy::disallowed_methods, reason = "inspects the database directory directly")]

use super::filler::Filler;
use super::resources::{MemorySamples, descriptor_count};
use super::workers::Workers;
use super::{KILLED_TASK, LONG_DURATION, Sizes, keyspace_options, options};
use crate::runner::{Counters, Random, TestFailure};
use crate::suites::kill::WRITING;
use crate::workload::{
    Child, ChildExit, KEYSPACE_NAMES, Ledger, LoadGenerator, StepError, check_directory,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, SystemClock};
use treering_lsm::{Db, Error};

/// Every writer must resume within this time after space is freed.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);
/// Every writer must get an out-of-space error within this time after the disk fills up.
const DISK_FULL_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the second process to open the database and start writing.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// The share of the disk that is free while the filler file is empty.
const FREE_PERCENT: u64 = 20;
/// How long the workload runs to measure the database's peak disk usage.
const WARM_UP: Duration = Duration::from_secs(20);
/// The number of attempts to open the database on a full disk.
const OPENS_WHILE_FULL: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Runs the soak and prints its counters for the parent to parse. The arguments are the directory
/// outside the file system under test, the duration in seconds and the seed.
pub(in crate::suites) fn run(arguments: &[String]) -> ExitCode {
    let mut counters = Counters::default();
    let result = soak(arguments, &mut counters);
    println!("checked seconds {}", counters.units_checked);
    counters.faults.iter().for_each(|(kind, count)| println!("fired {kind} {count}"));
    counters.by_name.iter().for_each(|(name, count)| println!("note {name} {count}"));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => ExitCode::from(ChildExit::TestFailure(failure).report()),
    }
}

fn soak(arguments: &[String], counters: &mut Counters) -> Result<(), TestFailure> {
    let invalid_arguments = || format!("invalid child arguments: {arguments:?}");
    let [external_dir, seconds, seed] = arguments else { return Err(invalid_arguments()) };
    let parse_number = |text: &String| text.parse::<u64>().map_err(|_| invalid_arguments());
    let (duration, seed) = (Duration::from_secs(parse_number(seconds)?), parse_number(seed)?);
    let sizes = Sizes::for_duration(duration);
    let external_dir = Path::new(external_dir);
    let ledger = Ledger::open(&external_dir.join("ledger"), sizes.layout);
    let mut soak = Soak {
        random: Random::scrambled(seed),
        clock: SystemClock::new(),
        duration,
        external_dir: external_dir.to_owned(),
        path: external_dir.join("mount/db"),
        filler: Filler::new(external_dir.join("mount/filler")),
        padding: Filler::new(external_dir.join("mount/occupant")),
        image_bytes: sizes.image_bytes,
        ledger: Arc::new(ledger.map_err(|error| format!("cannot open the ledger: {error}"))?),
        memory: MemorySamples::default(),
        initial_descriptor_count: None,
    };
    let result = soak.run_rounds(counters);
    counters.record_checked(soak.clock.now().as_secs());
    result?;
    soak.memory.finish(duration >= LONG_DURATION, counters)?;
    counters.record("fds_first", soak.initial_descriptor_count.unwrap_or(0));
    counters.record("fds_last", descriptor_count()?);
    Ok(())
}

struct Soak {
    random: Random,
    clock: SystemClock,
    duration: Duration,
    external_dir: PathBuf,
    path: PathBuf,
    /// A file that temporarily takes all remaining space.
    filler: Filler,
    /// A file that permanently takes enough space to keep the disk 80% full.
    padding: Filler,
    image_bytes: u64,
    ledger: Arc<Ledger>,
    memory: MemorySamples,
    /// The number of open file descriptors after the first round closed the database.
    initial_descriptor_count: Option<u64>,
}

impl Soak {
    fn run_rounds(&mut self, counters: &mut Counters) -> Result<(), TestFailure> {
        self.load()?;
        while self.clock.now() < self.duration {
            self.run_round(counters)?;
        }
        Ok(())
    }

    fn is_long(&self) -> bool {
        self.duration >= LONG_DURATION
    }

    fn open(&self) -> Result<Db, Error> {
        Db::open(&self.path, options())
    }

    /// Creates the database, writes every key, and then fills the disk to 80%.
    fn load(&mut self) -> Result<(), TestFailure> {
        let db = self.open().map_err(|error| error.to_string())?;
        let created = db.create_keyspace(KEYSPACE_NAMES[1], keyspace_options());
        created.map_err(|error| error.to_string())?;
        let ledger = &*self.ledger;
        let fill = |thread: usize| -> Result<(), TestFailure> {
            let load = LoadGenerator::new(&db, ledger, thread, Random::scrambled(0));
            match load.map_err(|error| error.to_string())?.fill() {
                Ok(()) => Ok(()),
                Err(StepError::WriteFailed(error)) => {
                    Err(format!("the initial load failed: {error}"))
                }
                Err(StepError::TestFailure(failure)) => Err(failure),
            }
        };
        std::thread::scope(|scope| {
            let fill = &fill;
            let threads: Vec<_> = (0..ledger.layout().threads)
                .map(|thread| scope.spawn(move || fill(thread)))
                .collect();
            threads.into_iter().try_for_each(|thread| {
                thread.join().unwrap_or_else(|_| Err("a thread panicked".to_owned()))
            })
        })?;
        self.pad_disk(&db)?;
        db.close().map_err(|error| format!("close failed: {error}"))
    }

    /// Measures the database's peak disk usage under load, then grows the padding file so that 20%
    /// of the disk is free at that peak.
    fn pad_disk(&mut self, db: &Db) -> Result<(), TestFailure> {
        let workers = Workers::new(self.ledger.layout().threads);
        let deadline = self.clock.now() + if self.is_long() { WARM_UP } else { WARM_UP / 10 };
        let free_bytes_min = std::thread::scope(|scope| {
            workers.start(scope, db, &self.ledger, 0);
            let mut free_bytes_min = u64::MAX;
            while self.clock.now() < deadline && workers.check().is_ok() {
                free_bytes_min = free_bytes_min.min(self.filler.free_bytes().unwrap_or(0));
                self.clock.sleep(POLL_INTERVAL);
            }
            workers.stop();
            free_bytes_min
        });
        workers.check()?;
        let reserved_bytes = self.image_bytes * FREE_PERCENT / 100;
        let padding_bytes = free_bytes_min
            .checked_sub(reserved_bytes)
            .ok_or("the disk is too small for this workload")?;
        self.padding
            .allocate(padding_bytes)
            .map_err(|error| format!("cannot grow the padding file: {error}"))
    }

    /// Runs one round, as described in the module documentation.
    fn run_round(&mut self, counters: &mut Counters) -> Result<(), TestFailure> {
        let db = self.open().map_err(|error| format!("open failed: {error}"))?;
        let ledger = Arc::clone(&self.ledger);
        ledger.verify(&db).map_err(|failure| format!("after opening: {failure}"))?;
        let cycle_count = if self.is_long() { 3 + self.random.below(6) } else { 1 };
        let full_at_end = self.random.one_in(2);
        let seed = self.random.next_u64();
        let workers = Workers::new(ledger.layout().threads);
        let result = std::thread::scope(|scope| {
            workers.start(scope, &db, &ledger, seed);
            let mut result =
                (0..cycle_count).try_for_each(|_| self.run_disk_full_cycle(&workers, counters));
            if full_at_end {
                result = result.and_then(|()| self.fill_disk(&workers));
            }
            workers.stop();
            result
        });
        // Report a worker's failure first, because it is the likely cause of any other error.
        workers.check().and(result)?;
        counters.record("operations", workers.operations.into_inner());
        counters.record("reads_while_full", workers.reads_while_full.into_inner());
        counters.record_fault("no_space", workers.out_of_space_errors.into_inner());
        let db = match full_at_end {
            true => self.reopen_while_full(db, counters)?,
            false => db,
        };
        self.close_and_check(db, counters)?;
        self.run_and_kill_writer(seed, counters)
    }

    /// Runs the workload for a while, fills the disk, frees the space, and checks that writes
    /// resume.
    fn run_disk_full_cycle(
        &mut self,
        workers: &Workers,
        counters: &mut Counters,
    ) -> Result<(), TestFailure> {
        let max_ms = if self.is_long() { 8_000 } else { 800 };
        let deadline =
            self.clock.now() + Duration::from_millis(max_ms / 4 + self.random.below(max_ms));
        while self.clock.now() < deadline {
            workers.check()?;
            self.clock.sleep(POLL_INTERVAL);
        }
        self.memory.sample()?;
        self.fill_disk(workers)?;
        let deadline = self.clock.now() + Duration::from_millis(50 + self.random.below(500));
        while self.clock.now() < deadline {
            self.take_free_space()?;
            workers.check()?;
            self.clock.sleep(POLL_INTERVAL);
        }
        counters.record("enospc_cycles", 1);
        let start = self.clock.now();
        self.release_space()?;
        while !workers.none_out_of_space() {
            workers.check()?;
            if self.clock.now() - start > RESUME_TIMEOUT {
                let free_bytes = self.filler.free_bytes().map_err(|error| error.to_string())?;
                let used_bytes = self.directory_bytes()?;
                return Err(format!(
                    "writers did not resume within {RESUME_TIMEOUT:?}; {free_bytes} bytes are free \
                     and the database uses {used_bytes}"
                ));
            }
            self.clock.sleep(POLL_INTERVAL);
        }
        counters.record("resumed", 1);
        counters.record_max("max_resume_ms", (self.clock.now() - start).as_millis() as u64);
        Ok(())
    }

    /// Keeps taking all free space until every writer gets an out-of-space error.
    fn fill_disk(&mut self, workers: &Workers) -> Result<(), TestFailure> {
        let start = self.clock.now();
        while !workers.all_out_of_space() {
            self.take_free_space()?;
            workers.check()?;
            if self.clock.now() - start > DISK_FULL_TIMEOUT {
                return Err(format!(
                    "some writer got no out-of-space error within {DISK_FULL_TIMEOUT:?} on a full \
                     disk"
                ));
            }
            self.clock.sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn take_free_space(&mut self) -> Result<(), TestFailure> {
        self.filler
            .allocate(u64::MAX)
            .map_err(|error| format!("cannot grow the filler file: {error}"))
    }

    fn release_space(&mut self) -> Result<(), TestFailure> {
        self.filler.release().map_err(|error| format!("cannot delete the filler file: {error}"))
    }

    /// Closes and reopens the database on a full disk. Each open must either succeed, or fail with
    /// an out-of-space error without growing the directory. Once space is freed, the open must
    /// succeed.
    fn reopen_while_full(&mut self, db: Db, counters: &mut Counters) -> Result<Db, TestFailure> {
        match db.close() {
            Ok(()) | Err(Error::NoSpace { .. }) => {}
            Err(error) => return Err(format!("close failed on a full disk: {error}")),
        }
        let mut previous_bytes = self.directory_bytes()?;
        for _ in 0..OPENS_WHILE_FULL {
            self.take_free_space()?;
            match self.open() {
                Ok(db) => {
                    counters.record("opened_while_full", 1);
                    let verified = self.ledger.verify(&db);
                    verified
                        .map_err(|failure| format!("after opening on a full disk: {failure}"))?;
                    match db.close() {
                        Ok(()) | Err(Error::NoSpace { .. }) => {}
                        Err(error) => return Err(format!("close failed on a full disk: {error}")),
                    }
                    previous_bytes = self.directory_bytes()?;
                }
                Err(Error::NoSpace { .. }) => {
                    counters.record("open_refused_while_full", 1);
                    let current_bytes = self.directory_bytes()?;
                    if current_bytes > previous_bytes {
                        return Err(format!(
                            "a failed open grew the directory by {} bytes",
                            current_bytes - previous_bytes
                        ));
                    }
                    previous_bytes = current_bytes;
                }
                Err(error) => return Err(format!("open failed on a full disk: {error}")),
            }
        }
        self.release_space()?;
        let db =
            self.open().map_err(|error| format!("open failed after space was freed: {error}"))?;
        Ok(db)
    }

    fn directory_bytes(&self) -> Result<u64, TestFailure> {
        let to_failure = |error: std::io::Error| error.to_string();
        let entries = fs::read_dir(&self.path).map_err(to_failure)?;
        let sizes = entries.map(|entry| Ok(entry?.metadata()?.len()));
        sizes.sum::<std::io::Result<u64>>().map_err(to_failure)
    }

    /// Verifies and closes the database, then checks for orphaned files and leaked file
    /// descriptors.
    fn close_and_check(&mut self, db: Db, counters: &mut Counters) -> Result<(), TestFailure> {
        self.wait_for_compactions(&db)?;
        counters.record_max("max_keys", self.ledger.verify(&db)?);
        db.verify().map_err(|error| format!("verify failed: {error}"))?;
        let stats = db.stats();
        db.close().map_err(|error| format!("close failed: {error}"))?;
        counters.record_max("max_disk_mb", check_directory(&self.path, &stats)? >> 20);
        let open_count = descriptor_count()?;
        let initial_count = *self.initial_descriptor_count.get_or_insert(open_count);
        counters.record("closed", 1);
        if open_count == initial_count {
            Ok(())
        } else {
            Err(format!(
                "{open_count} file descriptors are open after close, but {initial_count} were \
                 after the first round"
            ))
        }
    }

    /// Waits until no compaction is pending. A compaction that ran out of space is retried
    /// automatically, but its error is reported first, so that error is tolerated for a while.
    fn wait_for_compactions(&self, db: &Db) -> Result<(), TestFailure> {
        let start = self.clock.now();
        loop {
            match db.wait_for_compactions() {
                Ok(()) => return Ok(()),
                Err(Error::NoSpace { .. }) if self.clock.now() - start < RESUME_TIMEOUT => {
                    self.clock.sleep(POLL_INTERVAL);
                }
                Err(error) => return Err(format!("waiting for compactions failed: {error}")),
            }
        }
    }

    /// Starts a second process that writes to the database, and kills it. In half of the rounds the
    /// disk is full at that time.
    fn run_and_kill_writer(
        &mut self,
        seed: u64,
        counters: &mut Counters,
    ) -> Result<(), TestFailure> {
        self.ledger.state().store(0, Ordering::Release);
        let path = self.external_dir.to_string_lossy().into_owned();
        let arguments = [path, self.duration.as_secs().to_string(), seed.to_string()];
        let child = Child::start(KILLED_TASK, arguments);
        let mut child =
            child.map_err(|error| format!("cannot start the second process: {error}"))?;
        let start = self.clock.now();
        while self.ledger.state().load(Ordering::Acquire) != WRITING {
            if child.has_exited() {
                return child.kill(/* device_failed */ false);
            }
            if self.clock.now() - start > OPEN_TIMEOUT {
                return Err(
                    "timed out waiting for the second process to open the database".to_owned()
                );
            }
            self.clock.sleep(POLL_INTERVAL);
        }
        let fills_disk = self.random.one_in(2);
        let deadline = self.clock.now() + Duration::from_millis(self.random.below(700));
        while self.clock.now() < deadline {
            if fills_disk {
                self.take_free_space()?;
            }
            self.clock.sleep(POLL_INTERVAL);
        }
        child.kill(/* device_failed */ false)?;
        self.release_space()?;
        counters.record_fault("kill", 1);
        Ok(())
    }
}
