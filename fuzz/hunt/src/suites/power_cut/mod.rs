//! Suite 3: power failures on a real ext4 file system, with real io_uring and POSIX I/O.
//!
//! Each case creates one file system on a memory-backed loop device and puts it through several
//! crash cycles. In each cycle, a child process writes from several threads, flushes, compacts and
//! reads until the power fails. The failure is simulated by stopping the device or by
//! `FS_IOC_SHUTDOWN`, so anything that ext4 has not written to the device is lost. The parent then
//! kills the child, remounts the file system (which replays its journal), opens the database and
//! compares it with the expected state. The power also fails during recovery.
//!
//! The surviving commits must be a prefix that includes every durable commit, both per writer and
//! across all writers (see `writers`). Two recoveries of the same disk state must produce the same
//! contents.

#![allow(clippy::disallowed_methods, reason = "this suite uses real files")]

mod child;
mod writers;

pub(super) use child::run as child;

use crate::runner::{CaseStatus, Counters, Random, Suite, TestFailure};
use crate::workload::{
    Child, Contents, Ext4Image, PowerCutMethod, SharedWords, contents, external_temp_dir,
    in_private_mounts,
};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use treering_lsm::base::clock::{Clock, SystemClock};
use treering_lsm::{Db, IoBackend, Options};
use writers::{Writers, word_count};

pub(super) const SUITE: Suite = Suite {
    number: 3,
    name: "power-cut",
    guarantee: "After a power failure on ext4, the database opens and holds a prefix of its \
        commits that includes every durable one",
    unit: "cuts",
    ci_cases: 6,
    nightly_units: 10_000,
    required_counters: &[],
    parallel: true,
    run,
};

/// Set once this process has created an ext4 file system on a loop device.
static IMAGE_CREATED: AtomicBool = AtomicBool::new(false);

/// The task name that selects this suite's child process.
pub(super) const TASK: &str = "power-cut";

/// The two groups of power failure methods. A case uses only one group, because `FS_IOC_SHUTDOWN`
/// can corrupt ext4 itself and that must never excuse a failure after a device stop.
const DEVICE_FAILURES: &[PowerCutMethod] = &[PowerCutMethod::DeviceStopped];
const FILE_SYSTEM_FAILURES: &[PowerCutMethod] =
    &[PowerCutMethod::JournalFlushed, PowerCutMethod::JournalLost];

/// The number of crash cycles per case.
const CYCLE_COUNT: u64 = 12;
const IMAGE_BYTES: u64 = 64 << 20;
/// The maximum time that the writers run before a power failure.
const WORK_MICROS_MAX: u64 = 60_000;
/// The timeout for the child to reach an expected stage.
const CHILD_SECONDS_MAX: u64 = 60;

/// The child's stages, which it publishes in the first shared word.
const STARTED: u64 = 0;
const OPENING: u64 = 1;
const OPEN: u64 = 2;
/// The number of shared words that precede the writers' counters.
const HEADER_WORDS: usize = 8;

/// Returns the database options. The parent and the child derive the same options from the seed.
fn options(seed: u64, io: IoBackend) -> Options {
    let mut options = crate::workload::tiny_options();
    options.io = io;
    options.memory_limit = 16 << 20;
    let sizes = [16 << 10, 64 << 10, 256 << 10, 1 << 20];
    options.write_buffer_bytes = Some(*Random::scrambled(seed).pick(&sizes));
    options
}

/// Alternates between io_uring (where available) and POSIX I/O.
fn io_backend_for(cycle: u64) -> IoBackend {
    if cycle.is_multiple_of(2) { IoBackend::Auto } else { IoBackend::Posix }
}

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let external_dir = external_temp_dir()
        .map_err(|error| format!("cannot create a temporary directory: {error}"))?;
    let result = in_private_mounts(|| {
        let mount_point = external_dir.path().join("mount");
        fs::create_dir(&mount_point).map_err(|error| error.to_string())?;
        let image = match Ext4Image::create(IMAGE_BYTES, &mount_point) {
            Ok(image) => image,
            // An earlier case succeeded, so the machine supports this suite and the error is real.
            Err(error) if IMAGE_CREATED.load(Ordering::Relaxed) => {
                return Err(format!("cannot create the ext4 image: {error}"));
            }
            Err(_) => return Ok(CaseStatus::Unsupported),
        };
        IMAGE_CREATED.store(true, Ordering::Relaxed);
        Harness::new(seed, external_dir.path(), image)?.run(counters)
    });
    result.unwrap_or(Ok(CaseStatus::Unsupported))
}

struct Harness<'a> {
    seed: u64,
    random: Random,
    methods: &'static [PowerCutMethod],
    external_dir: &'a Path,
    image: Ext4Image,
    shared: SharedWords,
    writers: Writers,
    clock: SystemClock,
}

impl Harness<'_> {
    fn new(seed: u64, external_dir: &Path, image: Ext4Image) -> Result<Harness<'_>, TestFailure> {
        let mut random = Random::scrambled(seed);
        let methods = if random.one_in(3) { FILE_SYSTEM_FAILURES } else { DEVICE_FAILURES };
        let writers = Writers::new(1 + random.below(3) as usize);
        let shared = SharedWords::open(
            &external_dir.join("words"),
            HEADER_WORDS + word_count(writers.count()),
        )
        .map_err(|error| format!("cannot map the shared counters: {error}"))?;
        Ok(Harness {
            seed,
            random,
            methods,
            external_dir,
            image,
            shared,
            writers,
            clock: SystemClock::new(),
        })
    }

    fn run(mut self, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
        for cycle in 0..CYCLE_COUNT {
            if let Err(failure) = self.run_cycle(cycle, counters) {
                return self.classify_failure(format!("cycle {cycle}: {failure}"), counters);
            }
        }
        Ok(CaseStatus::Passed)
    }

    /// Returns `failure`, unless `FS_IOC_SHUTDOWN` has corrupted ext4 itself. That outcome is
    /// counted but not blamed on the database.
    fn classify_failure(
        &mut self,
        failure: TestFailure,
        counters: &mut Counters,
    ) -> Result<CaseStatus, TestFailure> {
        let is_ext4_fault =
            self.methods != DEVICE_FAILURES && self.image.is_corrupt().unwrap_or(false);
        if !is_ext4_fault {
            return Err(failure);
        }
        counters.record("ext4_damaged", 1);
        Ok(CaseStatus::Passed)
    }

    fn run_cycle(&mut self, cycle: u64, counters: &mut Counters) -> Result<(), TestFailure> {
        self.writers.begin_cycle(&self.shared[HEADER_WORDS..]);
        let while_writing = !self.random.one_in(8);
        let delay_micros = self.random.below(1 + self.random.clone().below(WORK_MICROS_MAX));
        self.cut_power(cycle, "work", while_writing.then_some(delay_micros), counters)?;
        self.writers.end_cycle(self.seed, cycle, &self.shared[HEADER_WORDS..])?;
        let mut reference = None;
        for round in 0..self.random.below(6).saturating_sub(2) {
            if round == 0 && self.random.one_in(4) {
                reference = Some(self.recover_copy()?);
            }
            self.cut_power(cycle, "open", None, counters)?;
        }
        let recovered = self.recover(cycle)?;
        if reference.is_some_and(|reference| reference != recovered) {
            return Err(
                "two recoveries of the same disk state produced different contents".to_owned()
            );
        }
        self.writers.check(&recovered, counters)
    }

    /// Starts a child and cuts the power. The cut comes `work_micros` after the child has opened
    /// the database or, if that is `None`, at a random time after it starts to open it.
    fn cut_power(
        &mut self,
        cycle: u64,
        mode: &str,
        work_micros: Option<u64>,
        counters: &mut Counters,
    ) -> Result<(), TestFailure> {
        self.shared[0].store(STARTED, Ordering::Release);
        let (seed, cycle) = (self.seed.to_string(), cycle.to_string());
        let writer_count = self.writers.count().to_string();
        let path = self.external_dir.to_string_lossy().into_owned();
        let arguments = [path, seed, cycle, writer_count, mode.to_owned()];
        let mut child = Child::start(TASK, arguments)
            .map_err(|error| format!("cannot start the child process: {error}"))?;
        self.wait_for_stage(&mut child, if work_micros.is_some() { OPEN } else { OPENING })?;
        let delay_micros = work_micros.unwrap_or_else(|| self.random.below(12_000));
        self.clock.sleep(Duration::from_micros(delay_micros));
        if child.has_exited() {
            return child.kill(/* device_failed */ false);
        }
        let method = *self.random.pick(self.methods);
        let was_open = self.shared[0].load(Ordering::Acquire) == OPEN;
        self.image
            .cut_power(method)
            .map_err(|error| format!("cannot simulate the power failure: {error}"))?;
        // A `Sync` write acknowledged from now on cannot be durable. Give the child time to expose
        // such a bug.
        self.clock.sleep(Duration::from_micros(self.random.below(2_000)));
        child.kill(/* device_failed */ true)?;
        let remounted = self.image.unmount().and_then(|()| self.image.mount());
        remounted.map_err(|error| format!("cannot remount the file system: {error}"))?;
        let kind = match method {
            PowerCutMethod::DeviceStopped => "device_stopped",
            PowerCutMethod::JournalFlushed => "journal_flushed",
            PowerCutMethod::JournalLost => "journal_lost",
        };
        counters.record_fault(kind, 1);
        counters.record(if was_open { "cut_at_work" } else { "cut_while_opening" }, 1);
        counters.record_checked(1);
        Ok(())
    }

    fn wait_for_stage(&self, child: &mut Child, stage: u64) -> Result<(), TestFailure> {
        let start = self.clock.now();
        while self.shared[0].load(Ordering::Acquire) < stage {
            if child.has_exited() {
                return child.kill(/* device_failed */ false);
            }
            if (self.clock.now() - start).as_secs() > CHILD_SECONDS_MAX {
                return Err(
                    "timed out waiting for the child process to open the database".to_owned()
                );
            }
            self.clock.sleep(Duration::from_micros(100));
        }
        Ok(())
    }

    /// Opens, scans, verifies and closes the database. Returns its contents.
    fn recover(&self, cycle: u64) -> Result<Contents, TestFailure> {
        let path = self.external_dir.join("mount/db");
        let db = Db::open(path, options(self.seed, io_backend_for(cycle + 1)))
            .map_err(|error| format!("recovery failed: {error}"))?;
        let recovered = contents(&db).map_err(|error| format!("scan failed: {error}"))?;
        db.verify().map_err(|error| format!("verify failed: {error}"))?;
        db.close().map_err(|error| format!("close failed: {error}"))?;
        Ok(recovered)
    }

    /// Recovers a copy of the database directory and returns its contents.
    fn recover_copy(&self) -> Result<Contents, TestFailure> {
        let copy = self.external_dir.join("copy");
        let copied = copy_directory(&self.external_dir.join("mount/db"), &copy);
        copied.map_err(|error| format!("cannot copy the database directory: {error}"))?;
        let opened = Db::open(&copy, options(self.seed, IoBackend::Posix));
        let recovered = opened.and_then(|db| contents(&db));
        let recovered =
            recovered.map_err(|error| format!("recovery of the copy failed: {error}"))?;
        fs::remove_dir_all(&copy).map_err(|error| error.to_string())?;
        Ok(recovered)
    }
}

/// Copies the files of `from` into the new directory `to`. A missing `from` counts as empty.
fn copy_directory(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir(to)?;
    let entries = match fs::read_dir(from) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    for entry in entries {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}
