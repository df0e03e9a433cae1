//! Suite 17: a soak test on a small disk that repeatedly fills up. It also opens the databases of
//! earlier releases.
//!
//! A single case uses the whole time budget. A child process runs a mixed workload on an ext4 file
//! system that is 80% full. A filler file takes the remaining space until writes fail, while reads
//! continue and are checked. The filler is then deleted, and writes must resume without
//! intervention. Between these cycles the database is closed, checked for orphaned files, written
//! by a second process that is killed, reopened and fully verified. The long-running child must not
//! leak memory or file descriptors.

#![allow(clippy::disallowed_methods, reason = "this suite uses real files")]

mod child;
mod filler;
mod golden;
mod killed_writer;
mod resources;
mod workers;

pub(super) use child::run as child;
pub(super) use killed_writer::run as killed;

use crate::runner::{CaseStatus, Counters, Suite, TestFailure};
use crate::workload::{Child, Ext4Image, LedgerLayout, external_temp_dir, in_private_mounts};
use std::fs;
use std::path::Path;
use std::time::Duration;
use treering_lsm::{KeyspaceOptions, Options};

pub(super) const SUITE: Suite = Suite {
    number: 17,
    name: "soak",
    guarantee: "A full disk loses no data and writes resume when space is freed; memory, file \
        descriptors and files do not leak; databases of earlier releases open",
    unit: "seconds",
    ci_cases: 1,
    nightly_units: 10_800,
    required_counters: &[],
    parallel: false,
    run,
};

/// The task names that select the long-running child and the process that it kills.
pub(super) const TASK: &str = "soak";
pub(super) const KILLED_TASK: &str = "soak-killed";

/// The minimum duration, which is also used if the run has no limit.
const DURATION_MIN: Duration = Duration::from_secs(15);
/// A soak of at least this duration uses a larger disk and checks memory growth. In shorter ones,
/// growth cannot be distinguished from noise.
const LONG_DURATION: Duration = Duration::from_secs(300);

/// The disk and workload sizes, which depend on the duration of the soak.
#[derive(Clone, Copy, Debug)]
struct Sizes {
    image_bytes: u64,
    layout: LedgerLayout,
}

impl Sizes {
    fn for_duration(duration: Duration) -> Sizes {
        let (image_bytes, keys) =
            if duration >= LONG_DURATION { (384 << 20, 50_000) } else { (96 << 20, 10_000) };
        Sizes { image_bytes, layout: LedgerLayout { threads: 2, keys, value_bytes: 400 } }
    }
}

/// Returns options with sizes that are small relative to the disk, so that a compaction needs only
/// a fraction of it.
fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 24 << 20;
    options.write_buffer_bytes = Some(2 << 20);
    options.default_keyspace = keyspace_options();
    options
}

fn keyspace_options() -> KeyspaceOptions {
    let mut options = KeyspaceOptions::default();
    options.table_bytes = 1 << 20;
    options.level_base_bytes = 4 << 20;
    options.level_fanout = 4;
    options
}

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    golden::run(counters)?;
    let units = counters.remaining_budget.units.map(Duration::from_secs);
    let duration =
        counters.remaining_budget.time.or(units).unwrap_or(DURATION_MIN).max(DURATION_MIN);
    let external_dir = external_temp_dir()
        .map_err(|error| format!("cannot create a temporary directory: {error}"))?;
    let result = in_private_mounts(|| {
        let mount_point = external_dir.path().join("mount");
        fs::create_dir(&mount_point).map_err(|error| error.to_string())?;
        let Ok(_image) = Ext4Image::create(Sizes::for_duration(duration).image_bytes, &mount_point)
        else {
            return Ok(CaseStatus::Unsupported);
        };
        soak(seed, duration, external_dir.path(), counters)
    });
    result.unwrap_or(Ok(CaseStatus::Unsupported))
}

fn soak(
    seed: u64,
    duration: Duration,
    external_dir: &Path,
    counters: &mut Counters,
) -> Result<CaseStatus, TestFailure> {
    let path = external_dir.to_string_lossy().into_owned();
    let child = Child::start(TASK, [path, duration.as_secs().to_string(), seed.to_string()]);
    let (output, result) =
        child.map_err(|error| format!("cannot start the child process: {error}"))?.finish();
    for line in output.lines() {
        let parse_error = || format!("cannot parse the child's output line {line:?}");
        let words: Vec<&str> = line.split(' ').collect();
        let [kind, name, count] = words[..] else { return Err(parse_error()) };
        let count = count.parse().map_err(|_| parse_error())?;
        match kind {
            "checked" => counters.record_checked(count),
            "fired" => counters.record_fault(name, count),
            "note" if name.starts_with("max_") => counters.record_max(name, count),
            "note" => counters.record(name, count),
            _ => return Err(parse_error()),
        }
    }
    result.map(|()| CaseStatus::Passed)
}
