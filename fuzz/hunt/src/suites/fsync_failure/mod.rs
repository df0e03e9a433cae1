//! Suite 6: an fsync fails once, later ones succeed, and then the power fails.
//!
//! When writeback of a dirty page fails, Linux marks the page clean. A second fsync then succeeds
//! although the data never reached the disk, and reads still return the data until the page is
//! evicted from the page cache. A database that retries the fsync therefore acknowledges writes
//! that are not durable. A process that reopens the files must also rewrite the data it reads
//! before relying on it.
//!
//! Most cases use the simulated disk. One in [`KERNEL_ONE_IN`] uses the real kernel, with a file
//! system on a thin-provisioned device. That requires root and a loop device; without them the case
//! falls back to the simulated disk.

mod kernel;
mod simulated;
mod thin_disk;

use crate::runner::{CaseStatus, Counters, Suite, TestFailure};
use crate::workload::BLOB_RELOCATIONS;

pub(super) const SUITE: Suite = Suite {
    number: 6,
    name: "fsync-failure",
    guarantee: "A failed fsync is never retried, and a later power failure loses no write that was \
         acknowledged as durable",
    unit: "cases",
    ci_cases: 600,
    nightly_units: 5_000,
    required_counters: &[BLOB_RELOCATIONS, "failed_blob"],
    parallel: true,
    run,
};

const KERNEL_ONE_IN: u64 = 100;

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    if seed % KERNEL_ONE_IN == KERNEL_ONE_IN / 2 {
        if thin_disk::is_supported() {
            return kernel::run(seed, counters).map(|()| CaseStatus::Passed);
        }
        counters.record("kernel_skipped", 1);
    }
    simulated::run(seed, counters).map(|()| CaseStatus::Passed)
}
