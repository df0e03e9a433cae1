//! The CPU time that the process has used, and the number of cores that it may use.

use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;
use treering_lsm::job::cgroup;

/// Returns the CPU time of all threads of the process.
pub(crate) fn process_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Returns the process's cgroup quota in cores, or else the number of cores that it can run on.
pub(crate) fn available_cores() -> f64 {
    // This covers the affinity mask, and the quota rounded down to at least 1 whole core.
    let whole_cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    let quota = cgroup::lowest_quota(&cgroup::read_file);
    quota.filter(|quota| *quota < whole_cores + 1.0).unwrap_or(whole_cores)
}
