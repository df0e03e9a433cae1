//! Holds ordinary writes back while the database is above its [space target](crate::job::space).
//!
//! The write delay cannot do this for batches or for many writers: it has a limit per write, and
//! threads sleep in parallel. Such writers wait here until compactions free space. The target never
//! stops writes, so they also share an *allowance* that grows with time, and a write proceeds once
//! its share covers it.

use crate::base::error::Result;
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::db::state::{CommitState, DbInner};
use crate::job::space::Assessment;
use std::time::Duration;

/// The growth of the allowance per second. It is above the rate of the largest write delay, so a
/// single writer of small values rarely waits here.
const ALLOWANCE_BYTES_PER_SECOND: u64 = 8 << 20;
/// The largest allowance that accumulates while no writer waits.
const SAVED_BYTES_MAX: u64 = 64 << 10;
/// An allowance of this size covers any write, so a write that waits alone waits for at most 8 s.
const CHARGE_BYTES_MAX: u64 = 64 << 20;
/// The shortest wait. Many waiting writers would otherwise take the CPU from the compactions.
const WAIT_MIN: Duration = Duration::from_millis(10);
/// The longest time for which a writer waits for a job before it measures the space again.
pub(super) const JOB_WAIT: Duration = Duration::from_millis(50);

/// The permission for one write to proceed.
pub(super) struct TargetPermit {
    /// The last measurement.
    pub(super) space: Assessment,
    /// Above the target, the most that may be written before the next measurement.
    pub(super) allowance_bytes: Option<u64>,
}

fn allowance_for(time: Duration) -> u64 {
    (time.as_secs_f64() * ALLOWANCE_BYTES_PER_SECOND as f64) as u64
}

fn time_for(allowance_bytes: u64) -> Duration {
    Duration::from_secs_f64(allowance_bytes as f64 / ALLOWANCE_BYTES_PER_SECOND as f64)
}

impl DbInner {
    /// Waits until a write of `bytes`, which takes `file_bytes` in the directory, may proceed. Only
    /// an ordinary write waits. May release the commit lock.
    pub(super) fn await_target<'a>(
        &'a self,
        mut commit: MutexGuard<'a, CommitState>,
        bytes: u64,
        file_bytes: u64,
        is_ordinary: bool,
    ) -> Result<(MutexGuard<'a, CommitState>, TargetPermit)> {
        let (mut now, mut stall) = (self.environment.clock.now(), None);
        let mut allowance_bytes = match commit.target_waiter_count {
            0 => allowance_for(now.saturating_sub(commit.target_passed_at)).min(SAVED_BYTES_MAX),
            _ => 0,
        };
        loop {
            let space = self.assess_space();
            let is_above = self.would_exceed_target(&space, file_bytes);
            let missing_bytes = bytes.min(CHARGE_BYTES_MAX).saturating_sub(allowance_bytes);
            if !is_above || missing_bytes == 0 || !is_ordinary {
                commit.target_passed_at = now;
                let allowance_bytes = is_above.then_some(allowance_bytes);
                return Ok((commit, TargetPermit { space, allowance_bytes }));
            }
            stall.get_or_insert_with(|| self.begin_stall());
            commit.target_waiter_count += 1;
            let waiter_count = commit.target_waiter_count;
            drop(commit);
            let time = time_for(missing_bytes * waiter_count).clamp(WAIT_MIN, JOB_WAIT);
            let is_progressing = self.wait_for_collection(&space, time);
            commit = self.commit.lock();
            let start = std::mem::replace(&mut now, self.environment.clock.now());
            allowance_bytes +=
                allowance_for(now - start) / waiter_count.max(commit.target_waiter_count);
            commit.target_waiter_count -= 1;
            if !is_progressing? {
                // There is no job to wait for, or the jobs fail, so the write proceeds.
                allowance_bytes = CHARGE_BYTES_MAX;
            }
            self.check_writable()?;
        }
    }

    /// Returns true if the target has no headroom for `bytes`, and waiting can change that.
    /// Compactions restore only `urgent_bytes`, so a larger write waits for no more.
    fn would_exceed_target(&self, space: &Assessment, bytes: u64) -> bool {
        space.target.is_some_and(|target| target.is_below(bytes.min(space.urgent_bytes())))
            && self.space.is_compacting.load(Ordering::Relaxed)
            && !self.is_manual()
    }
}
