//! The long-running child process of the `soak` suite.
//!
//! After loading the database, it repeats rounds until its time is up. A round opens the database,
//! runs one or more disk-full cycles under load, closes the database and checks for leaks. It then
//! lets a second process write to the database and kills that process.

#![allow(clippy::disallowed_methods, reason = "inspects the database directory directly")]

use super::filler::Filler;
use super::process::{Memory, descriptors};
use super::session::Session;
use super::{KILLED_TASK, LONG, Sizes, keyspace_options, options};
use crate::drive::{Random, Failure, Tally};
use crate::rows::kill::AT_WORK;
use crate::world::{Child, End, Ledger, Load, NAMES, Trouble, check_directory};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, SystemClock};
use treering_lsm::{Db, Error};

/// Every writer must resume within this time after space is freed.
const RESUME_MAX: Duration = Duration::from_secs(5);
/// Every writer must get an out-of-space error within this time after the disk fills up.
const NOTICE_MAX: Duration = Duration::from_secs(60);
/// The timeout for the second process to open the database and start writing.
const TAKE_OVER_MAX: Duration = Duration::from_secs(60);
/// The share of the disk that is free while the filler file is empty.
const FREE_PERCENT: u64 = 20;
/// How long the workload runs to measure the database's peak disk usage.
const WARM_UP: Duration = Duration::from_secs(20);
/// The number of attempts to open the database on a full disk.
const OPENS_WHILE_FULL: usize = 3;
const PAUSE: Duration = Duration::from_millis(5);

/// Runs the soak and prints its counters for the parent to parse. The arguments are the directory
/// outside the file system under test, the duration in seconds and the seed.
pub(in crate::rows) fn run(words: &[String]) -> ExitCode {
    let mut tally = Tally::default();
    let result = soak(words, &mut tally);
    println!("checked seconds {}", tally.n);
    tally.fired.iter().for_each(|(kind, count)| println!("fired {kind} {count}"));
    tally.notes.iter().for_each(|(name, count)| println!("note {name} {count}"));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => ExitCode::from(End::Found(failure).say()),
    }
}

fn soak(arguments: &[String], tally: &mut Tally) -> Result<(), Failure> {
    let wrong = || format!("invalid child arguments: {arguments:?}");
    let [outside, seconds, seed] = arguments else { return Err(wrong()) };
    let number = |text: &String| text.parse::<u64>().map_err(|_| wrong());
    let (length, seed) = (Duration::from_secs(number(seconds)?), number(seed)?);
    let sizes = Sizes::of(length);
    let outside = Path::new(outside);
    let ledger = Ledger::open(&outside.join("ledger"), sizes.plan);
    let mut soak = Soak {
        random: Random::scrambled(seed),
        clock: SystemClock::new(),
        length,
        outside: outside.to_owned(),
        path: outside.join("mount/db"),
        filler: Filler::new(outside.join("mount/filler")),
        occupant: Filler::new(outside.join("mount/occupant")),
        image_bytes: sizes.image_bytes,
        ledger: Arc::new(ledger.map_err(|error| format!("cannot open the ledger: {error}"))?),
        memory: Memory::default(),
        descriptors: None,
    };
    let result = soak.live(tally);
    tally.checked(soak.clock.now().as_secs());
    result?;
    soak.memory.end(length >= LONG, tally)?;
    tally.note("fds_first", soak.descriptors.unwrap_or(0));
    tally.note("fds_last", descriptors()?);
    Ok(())
}

struct Soak {
    random: Random,
    clock: SystemClock,
    length: Duration,
    outside: PathBuf,
    path: PathBuf,
    /// A file that temporarily takes all remaining space.
    filler: Filler,
    /// A file that permanently takes enough space to keep the disk 80% full.
    occupant: Filler,
    image_bytes: u64,
    ledger: Arc<Ledger>,
    memory: Memory,
    /// The number of open file descriptors after the first round closed the database.
    descriptors: Option<u64>,
}

impl Soak {
    fn live(&mut self, tally: &mut Tally) -> Result<(), Failure> {
        self.load()?;
        while self.clock.now() < self.length {
            self.round(tally)?;
        }
        Ok(())
    }

    fn is_long(&self) -> bool {
        self.length >= LONG
    }

    fn open(&self) -> Result<Db, Error> {
        Db::open(&self.path, options())
    }

    /// Creates the database, writes every key, and then fills the disk to 80%.
    fn load(&mut self) -> Result<(), Failure> {
        let db = self.open().map_err(|error| error.to_string())?;
        let made = db.create_keyspace(NAMES[1], keyspace_options());
        made.map_err(|error| error.to_string())?;
        let ledger = &*self.ledger;
        let fill = |thread: usize| -> Result<(), Failure> {
            let load = Load::new(&db, ledger, thread, Random::scrambled(0));
            match load.map_err(|error| error.to_string())?.fill() {
                Ok(()) => Ok(()),
                Err(Trouble::Refused(error)) => Err(format!("the initial load failed: {error}")),
                Err(Trouble::Found(failure)) => Err(failure),
            }
        };
        std::thread::scope(|scope| {
            let fill = &fill;
            let threads: Vec<_> =
                (0..ledger.plan().threads).map(|t| scope.spawn(move || fill(t))).collect();
            threads.into_iter().try_for_each(|thread| {
                thread.join().unwrap_or_else(|_| Err("a thread panicked".to_owned()))
            })
        })?;
        self.leave_a_fifth(&db)?;
        db.close().map_err(|error| format!("close failed: {error}"))
    }

    /// Measures the database's peak disk usage under load, then grows the padding file so that 20%
    /// of the disk is free at that peak.
    fn leave_a_fifth(&mut self, db: &Db) -> Result<(), Failure> {
        let session = Session::new(self.ledger.plan().threads);
        let until = self.clock.now() + if self.is_long() { WARM_UP } else { WARM_UP / 10 };
        let least = std::thread::scope(|scope| {
            session.start(scope, db, &self.ledger, 0);
            let mut least = u64::MAX;
            while self.clock.now() < until && session.check().is_ok() {
                least = least.min(self.filler.free_bytes().unwrap_or(0));
                self.clock.sleep(PAUSE);
            }
            session.stop();
            least
        });
        session.check()?;
        let left = self.image_bytes * FREE_PERCENT / 100;
        let spare = least.checked_sub(left).ok_or("the disk is too small for this workload")?;
        self.occupant.take(spare).map_err(|error| format!("cannot grow the padding file: {error}"))
    }

    /// Runs one round, as described in the module documentation.
    fn round(&mut self, tally: &mut Tally) -> Result<(), Failure> {
        let db = self.open().map_err(|error| format!("open failed: {error}"))?;
        let ledger = Arc::clone(&self.ledger);
        ledger.verify(&db).map_err(|failure| format!("after opening: {failure}"))?;
        let cycles = if self.is_long() { 3 + self.random.below(6) } else { 1 };
        let full_at_end = self.random.one_in(2);
        let seed = self.random.next_u64();
        let session = Session::new(ledger.plan().threads);
        let result = std::thread::scope(|scope| {
            session.start(scope, &db, &ledger, seed);
            let mut result = (0..cycles).try_for_each(|_| self.cycle(&session, tally));
            if full_at_end {
                result = result.and_then(|()| self.fill_up(&session));
            }
            session.stop();
            result
        });
        // Report a worker's failure first, because it is the likely cause of any other error.
        session.check().and(result)?;
        tally.note("operations", session.operations.into_inner());
        tally.note("reads_while_full", session.reads_while_full.into_inner());
        tally.fired("no_space", session.refusals.into_inner());
        let db = match full_at_end {
            true => self.reopen_while_full(db, tally)?,
            false => db,
        };
        self.come_to_rest(db, tally)?;
        self.let_another_be_killed(seed, tally)
    }

    /// Runs the workload for a while, fills the disk, frees the space, and checks that writes
    /// resume.
    fn cycle(&mut self, session: &Session, tally: &mut Tally) -> Result<(), Failure> {
        let most = if self.is_long() { 8_000 } else { 800 };
        let until = self.clock.now() + Duration::from_millis(most / 4 + self.random.below(most));
        while self.clock.now() < until {
            session.check()?;
            self.clock.sleep(PAUSE);
        }
        self.memory.sample()?;
        self.fill_up(session)?;
        let until = self.clock.now() + Duration::from_millis(50 + self.random.below(500));
        while self.clock.now() < until {
            self.take_all()?;
            session.check()?;
            self.clock.sleep(PAUSE);
        }
        tally.note("enospc_cycles", 1);
        let begin = self.clock.now();
        self.give_back()?;
        while !session.none_refused() {
            session.check()?;
            if self.clock.now() - begin > RESUME_MAX {
                let free = self.filler.free_bytes().map_err(|error| error.to_string())?;
                let held = self.directory_bytes()?;
                return Err(format!(
                    "writers did not resume within {RESUME_MAX:?}; {free} bytes are free and the database uses {held}"
                ));
            }
            self.clock.sleep(PAUSE);
        }
        tally.note("resumed", 1);
        tally.note_max("max_resume_ms", (self.clock.now() - begin).as_millis() as u64);
        Ok(())
    }

    /// Keeps taking all free space until every writer gets an out-of-space error.
    fn fill_up(&mut self, session: &Session) -> Result<(), Failure> {
        let begin = self.clock.now();
        while !session.all_refused() {
            self.take_all()?;
            session.check()?;
            if self.clock.now() - begin > NOTICE_MAX {
                return Err(format!("some writer got no out-of-space error within {NOTICE_MAX:?} on a full disk"));
            }
            self.clock.sleep(PAUSE);
        }
        Ok(())
    }

    fn take_all(&mut self) -> Result<(), Failure> {
        self.filler.take(u64::MAX).map_err(|error| format!("cannot grow the filler file: {error}"))
    }

    fn give_back(&mut self) -> Result<(), Failure> {
        self.filler.empty().map_err(|error| format!("cannot delete the filler file: {error}"))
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
            self.take_all()?;
            match self.open() {
                Ok(db) => {
                    tally.note("opened_while_full", 1);
                    let verified = self.ledger.verify(&db);
                    verified.map_err(|failure| format!("after opening on a full disk: {failure}"))?;
                    match db.close() {
                        Ok(()) | Err(Error::NoSpace { .. }) => {}
                        Err(error) => return Err(format!("close failed on a full disk: {error}")),
                    }
                    bytes = self.directory_bytes()?;
                }
                Err(Error::NoSpace { .. }) => {
                    tally.note("open_refused_while_full", 1);
                    let now = self.directory_bytes()?;
                    if now > bytes {
                        return Err(format!("a failed open grew the directory by {} bytes", now - bytes));
                    }
                    bytes = now;
                }
                Err(error) => return Err(format!("open failed on a full disk: {error}")),
            }
        }
        self.give_back()?;
        let db = self.open().map_err(|error| format!("open failed after space was freed: {error}"))?;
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
    fn come_to_rest(&mut self, db: Db, tally: &mut Tally) -> Result<(), Failure> {
        self.wait_for_compactions(&db)?;
        tally.note_max("max_keys", self.ledger.verify(&db)?);
        db.verify().map_err(|error| format!("verify failed: {error}"))?;
        let stats = db.stats();
        db.close().map_err(|error| format!("close failed: {error}"))?;
        tally.note_max("max_disk_mb", check_directory(&self.path, &stats)? >> 20);
        let now = descriptors()?;
        let first = *self.descriptors.get_or_insert(now);
        tally.note("closed", 1);
        if now == first {
            Ok(())
        } else {
            Err(format!("{now} file descriptors are open after close, but {first} were after the first round"))
        }
    }

    /// Waits until no compaction is pending. A compaction that ran out of space is retried
    /// automatically, but its error is reported first, so that error is tolerated for a while.
    fn wait_for_compactions(&self, db: &Db) -> Result<(), Failure> {
        let begin = self.clock.now();
        loop {
            match db.wait_for_compactions() {
                Ok(()) => return Ok(()),
                Err(Error::NoSpace { .. }) if self.clock.now() - begin < RESUME_MAX => {
                    self.clock.sleep(PAUSE);
                }
                Err(error) => return Err(format!("waiting for compactions failed: {error}")),
            }
        }
    }

    /// Starts a second process that writes to the database, and kills it. In half of the rounds the
    /// disk is full at that time.
    fn let_another_be_killed(&mut self, seed: u64, tally: &mut Tally) -> Result<(), Failure> {
        self.ledger.state().store(0, Ordering::Release);
        let path = self.outside.to_string_lossy().into_owned();
        let words = [path, self.length.as_secs().to_string(), seed.to_string()];
        let child = Child::start(KILLED_TASK, words);
        let mut child = child.map_err(|error| format!("cannot start the second process: {error}"))?;
        let begin = self.clock.now();
        while self.ledger.state().load(Ordering::Acquire) != AT_WORK {
            if child.has_ended() {
                return child.kill(false);
            }
            if self.clock.now() - begin > TAKE_OVER_MAX {
                return Err("timed out waiting for the second process to open the database".to_owned());
            }
            self.clock.sleep(PAUSE);
        }
        let full = self.random.one_in(2);
        let until = self.clock.now() + Duration::from_millis(self.random.below(700));
        while self.clock.now() < until {
            if full {
                self.take_all()?;
            }
            self.clock.sleep(PAUSE);
        }
        child.kill(false)?;
        self.give_back()?;
        tally.fired("kill", 1);
        Ok(())
    }
}
