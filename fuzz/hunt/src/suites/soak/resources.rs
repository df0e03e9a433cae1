//! Measures this process's resident memory and open file descriptors to detect leaks.
//!
//! Memory is sampled at the same point of every cycle, under load and with a full block cache. The
//! first 10% of the samples are discarded as warm-up. Of the rest, the median of the first third is
//! compared with the median of the last third. Allocator noise moves neither median, but a leak
//! raises the second.

#![allow(clippy::disallowed_methods, reason = "reads /proc")]

use crate::runner::{Counters, TestFailure};
use std::fs;

/// The maximum allowed growth of resident memory.
const GROWTH_PERCENT_MAX: u64 = 5;
/// The minimum number of samples needed to check for growth.
const SAMPLES_MIN: usize = 20;

/// The number of io_uring instances that the main thread may keep for reuse. It creates one for
/// each queue depth on first use, which can be in any round.
const CACHED_RINGS_MAX: usize = 4;

/// Returns the number of open file descriptors, other than those of cached io_uring instances.
pub(super) fn descriptor_count() -> Result<u64, TestFailure> {
    let entries = fs::read_dir("/proc/self/fd").map_err(|error| error.to_string())?;
    let targets: Vec<_> = entries.flatten().map(|entry| fs::read_link(entry.path())).collect();
    let rings = targets.iter().flatten().filter(|target| target.ends_with("anon_inode:[io_uring]"));
    // Exclude the descriptor that the directory listing itself uses.
    Ok((targets.len() - rings.count().min(CACHED_RINGS_MAX) - 1) as u64)
}

/// Samples of the resident set size, in kB.
#[derive(Debug, Default)]
pub(super) struct MemorySamples {
    samples: Vec<u64>,
}

impl MemorySamples {
    /// Records the current resident set size.
    pub(super) fn sample(&mut self) -> Result<(), TestFailure> {
        let status = fs::read_to_string("/proc/self/status").map_err(|error| error.to_string())?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
        let kilobytes = kilobytes.and_then(|text| text.parse().ok());
        self.samples.push(kilobytes.ok_or("no VmRSS in /proc/self/status")?);
        Ok(())
    }

    /// Reports the initial and final memory usage. With `check_growth`, fails if it grew too much.
    pub(super) fn finish(
        &self,
        check_growth: bool,
        counters: &mut Counters,
    ) -> Result<(), TestFailure> {
        let steady_samples = &self.samples[self.samples.len() / 10..];
        let third = steady_samples.len().div_ceil(3);
        let initial_kb = median(&steady_samples[..third]);
        let final_kb = median(&steady_samples[steady_samples.len() - third..]);
        counters.record("rss_first_mb", initial_kb >> 10);
        counters.record("rss_last_mb", final_kb >> 10);
        counters.record("rss_samples", self.samples.len() as u64);
        if check_growth
            && steady_samples.len() >= SAMPLES_MIN
            && final_kb * 100 > initial_kb * (100 + GROWTH_PERCENT_MAX)
        {
            return Err(format!("resident memory grew from {initial_kb} to {final_kb} kB"));
        }
        Ok(())
    }
}

fn median(samples: &[u64]) -> u64 {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied().unwrap_or(0)
}
