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
use crate::runner::{Failure, Random, Tally};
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
const PAUSE: Duration = Duration::from_millis(5);

/// Runs the soak and prints its counters for the parent to parse. The arguments are the directory
/// outside the file system under test, the duration in seconds and the seed.
pub(in crate::suites) fn run(arguments: &[String]) -> ExitCode {
    let mut tally = Tally::default();
    let result = soak(arguments, &mut tally);
    println!("checked seconds {}", tally.n);
    tally.fired.iter().for_each(|(kind, count)| println!("fired {kind} {count}"));
    tally.counters.iter().for_each(|(name, count)| println!("note {name} {count}"));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => ExitCode::from(ChildExit::TestFailure(failure).report()),
    }
}

fn soak(arguments: &[String], tally: &mut Tally) -> Result<(), Failure> {
    let invalid_arguments = || format!("invalid child arguments: {arguments:?}");
    let [outside, seconds, seed] = arguments else { return Err(invalid_arguments()) };
    let number = |text: &String| text.parse::<u64>().map_err(|_| invalid_arguments());
    let (duration, seed) = (Duration::from_secs(number(seconds)?), number(seed)?);
    let sizes = Sizes::for_duration(duration);
    let outside = Path::new(outside);
    let ledger = Ledger::open(&outside.join("ledger"), sizes.plan);
    let mut soak = Soak {
        random: Random::scrambled(seed),
        clock: SystemClock::new(),
        duration,
        outside: outside.to_owned(),
        path: outside.join("mount/db"),
        filler: Filler::new(outside.join("mount/filler")),
        padding: Filler::new(outside.join("mount/occupant")),
        image_bytes: sizes.image_bytes,
        ledger: Arc::new(ledger.map_err(|error| format!("cannot open the ledger: {error}"))?),
        memory: MemorySamples::default(),
        descriptors: None,
    };
    let result = soak.run_rounds(tally);
    tally.checked(soak.clock.now().as_secs());
    result?;
    soak.memory.finish(duration >= LONG_DURATION, tally)?;
    tally.record("fds_first", soak.descriptors.unwrap_or(0));
    tally.record("fds_last", descriptor_count()?);
    Ok(())
}

struct Soak {
    random: Random,
    clock: SystemClock,
    duration: Duration,
    outside: PathBuf,
    path: PathBuf,
    /// A file that temporarily takes all remaining space.
    filler: Filler,
    /// A file that permanently takes enough space to keep the disk 80% full.
    padding: Filler,
    image_bytes: u64,
    ledger: Arc<Ledger>,
    memory: MemorySamples,
    /// The number of open file descriptors after the first round closed the database.
    descriptors: Option<u64>,
}

impl Soak {
    fn run_rounds(&mut self, tally: &mut Tally) -> Result<(), Failure> {
        self.load()?;
        while self.clock.now() < self.duration {
            self.round(tally)?;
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
    fn load(&mut self) -> Result<(), Failure> {
        let db = self.open().map_err(|error| error.to_string())?;
        let created = db.create_keyspace(KEYSPACE_NAMES[1], keyspace_options());
        created.map_err(|error| error.to_string())?;
        let ledger = &*self.ledger;
        let fill = |thread: usize| -> Result<(), Failure> {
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
            let threads: Vec<_> =
                (0..ledger.layout().threads).map(|t| scope.spawn(move || fill(t))).collect();
            threads.into_iter().try_for_each(|thread| {
                thread.join().unwrap_or_else(|_| Err("a thread panicked".to_owned()))
            })
        })?;
        self.pad_disk(&db)?;
        db.close().map_err(|error| format!("close failed: {error}"))
    }

    /// Measures the database's peak disk usage under load, then grows the padding file so that 20%
    /// of the disk is free at that peak.
    fn pad_disk(&mut self, db: &Db) -> Result<(), Failure> {
        let workers = Workers::new(self.ledger.layout().threads);
        let until = self.clock.now() + if self.is_long() { WARM_UP } else { WARM_UP / 10 };
        let free_bytes_min = std::thread::scope(|scope| {
            workers.start(scope, db, &self.ledger, 0);
            let mut free_bytes_min = u64::MAX;
            while self.clock.now() < until && workers.check().is_ok() {
                free_bytes_min = free_bytes_min.min(self.filler.free_bytes().unwrap_or(0));
                self.clock.sleep(PAUSE);
            }
            workers.stop();
            free_bytes_min
        });
        workers.check()?;
        let reserved_bytes = self.image_bytes * FREE_PERCENT / 100;
        let spare = free_bytes_min
            .checked_sub(reserved_bytes)
            .ok_or("the disk is too small for this workload")?;
        self.padding
            .allocate(spare)
            .map_err(|error| format!("cannot grow the padding file: {error}"))
    }

    /// Runs one round, as described in the module documentation.
    fn round(&mut self, tally: &mut Tally) -> Result<(), Failure> {
        let db = self.open().map_err(|error| format!("open failed: {error}"))?;
        let ledger = Arc::clone(&self.ledger);
        ledger.verify(&db).map_err(|failure| format!("after opening: {failure}"))?;
        let cycles = if self.is_long() { 3 + self.random.below(6) } else { 1 };
        let full_at_end = self.random.one_in(2);
        let seed = self.random.next_u64();
        let workers = Workers::new(ledger.layout().threads);
        let result = std::thread::scope(|scope| {
            workers.start(scope, &db, &ledger, seed);
            let mut result = (0..cycles).try_for_each(|_| self.cycle(&workers, tally));
            if full_at_end {
                result = result.and_then(|()| self.fill_up(&workers));
            }
            workers.stop();
            result
        });
        // Report a worker's failure first, because it is the likely cause of any other error.
        workers.check().and(result)?;
        tally.record("operations", workers.operations.into_inner());
        tally.record("reads_while_full", workers.reads_while_full.into_inner());
        tally.fired("no_space", workers.out_of_space_errors.into_inner());
        let db = match full_at_end {
            true => self.reopen_while_full(db, tally)?,
            false => db,
        };
        self.close_and_check(db, tally)?;
        self.run_and_kill_writer(seed, tally)
    }

    /// Runs the workload for a while, fills the disk, frees the space, and checks that writes
    /// resume.
    fn cycle(&mut self, workers: &Workers, tally: &mut Tally) -> Result<(), Failure> {
        let max_ms = if self.is_long() { 8_000 } else { 800 };
        let until =
            self.clock.now() + Duration::from_millis(max_ms / 4 + self.random.below(max_ms));
        while self.clock.now() < until {
            workers.check()?;
            self.clock.sleep(PAUSE);
        }
        self.memory.sample()?;
        self.fill_up(workers)?;
        let until = self.clock.now() + Duration::from_millis(50 + self.random.below(500));
        while self.clock.now() < until {
            self.take_free_space()?;
            workers.check()?;
            self.clock.sleep(PAUSE);
        }
        tally.record("enospc_cycles", 1);
        let begin = self.clock.now();
        self.release_space()?;
        while !workers.none_out_of_space() {
            workers.check()?;
            if self.clock.now() - begin > RESUME_TIMEOUT {
                let free = self.filler.free_bytes().map_err(|error| error.to_string())?;
                let used_bytes = self.directory_bytes()?;
                return Err(format!(
                    "writers did not resume within {RESUME_TIMEOUT:?}; {free} bytes are free and \
                     the database uses {used_bytes}"
                ));
            }
            self.clock.sleep(PAUSE);
        }
        tally.record("resumed", 1);
        tally.record_max("max_resume_ms", (self.clock.now() - begin).as_millis() as u64);
        Ok(())
    }

    /// Keeps taking all free space until every writer gets an out-of-space error.
    fn fill_up(&mut self, workers: &Workers) -> Result<(), Failure> {
        let begin = self.clock.now();
        while !workers.all_out_of_space() {
            self.take_free_space()?;
            workers.check()?;
            if self.clock.now() - begin > DISK_FULL_TIMEOUT {
                return Err(format!(
                    "some writer got no out-of-space error within {DISK_FULL_TIMEOUT:?} on a full \
                     disk"
                ));
            }
            self.clock.sleep(PAUSE);
        }
        Ok(())
    }

    fn take_free_space(&mut self) -> Result<(), Failure> {
        self.filler
            .allocate(u64::MAX)
            .map_err(|error| format!("cannot grow the filler file: {error}"))
    }

    fn release_space(&mut self) -> Result<(), Failure> {
        self.filler.release().map_err(|error| format!("cannot delete the filler file: {error}"))
    }

    /// Closes and reopens the database on a full disk. Each open must either succeed, or fail with
    /// an out-of-space error without growing the directory. Once space is freed, the open must
    /// succeed.
    fn reopen_while_full(&mut self, db: Db, tally: &mut Tally) -> Result<Db, Failure> {
        match db.close() {
            Ok(()) | Err(Error::NoSpace { .. }) => {}
            Err(error) => return Err(format!("close failed on a full disk: {error}")),
        }
        let mut bytes = self.directory_bytes()?;
        for _ in 0..OPENS_WHILE_FULL {
            self.take_free_space()?;
            match self.open() {
                Ok(db) => {
                    tally.record("opened_while_full", 1);
                    let verified = self.ledger.verify(&db);
                    verified
                        .map_err(|failure| format!("after opening on a full disk: {failure}"))?;
                    match db.close() {
                        Ok(()) | Err(Error::NoSpace { .. }) => {}
                        Err(error) => return Err(format!("close failed on a full disk: {error}")),
                    }
                    bytes = self.directory_bytes()?;
                }
                Err(Error::NoSpace { .. }) => {
                    tally.record("open_refused_while_full", 1);
                    let now = self.directory_bytes()?;
                    if now > bytes {
                        return Err(format!(
                            "a failed open grew the directory by {} bytes",
                            now - bytes
                        ));
                    }
                    bytes = now;
                }
                Err(error) => return Err(format!("open failed on a full disk: {error}")),
            }
        }
        self.release_space()?;
        let db =
            self.open().map_err(|error| format!("open failed after space was freed: {error}"))?;
        Ok(db)
    }

    fn directory_bytes(&self) -> Result<u64, Failure> {
        let failed = |error: std::io::Error| error.to_string();
        let entries = fs::read_dir(&self.path).map_err(failed)?;
        let sizes = entries.map(|entry| Ok(entry?.metadata()?.len()));
        sizes.sum::<std::io::Result<u64>>().map_err(failed)
    }

    /// Verifies and closes the database, then checks for orphaned files and leaked file
    /// descriptors.
    fn close_and_check(&mut self, db: Db, tally: &mut Tally) -> Result<(), Failure> {
        self.wait_for_compactions(&db)?;
        tally.record_max("max_keys", self.ledger.verify(&db)?);
        db.verify().map_err(|error| format!("verify failed: {error}"))?;
        let stats = db.stats();
        db.close().map_err(|error| format!("close failed: {error}"))?;
        tally.record_max("max_disk_mb", check_directory(&self.path, &stats)? >> 20);
        let now = descriptor_count()?;
        let first = *self.descriptors.get_or_insert(now);
        tally.record("closed", 1);
        if now == first {
            Ok(())
        } else {
            Err(format!(
                "{now} file descriptors are open after close, but {first} were after the first \
                 round"
            ))
        }
    }

    /// Waits until no compaction is pending. A compaction that ran out of space is retried
    /// automatically, but its error is reported first, so that error is tolerated for a while.
    fn wait_for_compactions(&self, db: &Db) -> Result<(), Failure> {
        let begin = self.clock.now();
        loop {
            match db.wait_for_compactions() {
                Ok(()) => return Ok(()),
                Err(Error::NoSpace { .. }) if self.clock.now() - begin < RESUME_TIMEOUT => {
                    self.clock.sleep(PAUSE);
                }
                Err(error) => return Err(format!("waiting for compactions failed: {error}")),
            }
        }
    }

    /// Starts a second process that writes to the database, and kills it. In half of the rounds the
    /// disk is full at that time.
    fn run_and_kill_writer(&mut self, seed: u64, tally: &mut Tally) -> Result<(), Failure> {
        self.ledger.state().store(0, Ordering::Release);
        let path = self.outside.to_string_lossy().into_owned();
        let arguments = [path, self.duration.as_secs().to_string(), seed.to_string()];
        let child = Child::start(KILLED_TASK, arguments);
        let mut child =
            child.map_err(|error| format!("cannot start the second process: {error}"))?;
        let begin = self.clock.now();
        while self.ledger.state().load(Ordering::Acquire) != WRITING {
            if child.has_exited() {
                return child.kill(/* device_failed */ false);
            }
            if self.clock.now() - begin > OPEN_TIMEOUT {
                return Err(
                    "timed out waiting for the second process to open the database".to_owned()
                );
            }
            self.clock.sleep(PAUSE);
        }
        let full = self.random.one_in(2);
        let until = self.clock.now() + Duration::from_millis(self.random.below(700));
        while self.clock.now() < until {
            if full {
                self.take_free_space()?;
            }
            self.clock.sleep(PAUSE);
        }
        child.kill(/* device_failed */ false)?;
        self.release_space()?;
        tally.fired("kill", 1);
        Ok(())
    }
}
