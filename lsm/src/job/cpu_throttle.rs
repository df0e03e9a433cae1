//! CPU throttling for background jobs: under a CPU quota, flushes and compactions sleep while the
//! process uses more than 80% of it.
//!
//! Low thread priority is not enough there. A container receives CPU as a quota per 100 ms period,
//! which also pays for the work of the kernel. When the quota is exhausted, every thread is paused
//! until the next period, regardless of priority. Throttled jobs fall behind instead, and the
//! [`write_controller`](super::write_controller) turns that backlog into short write delays.
//! CockroachDB limits background work with its elastic CPU tokens for a similar reason.
//!
//! Guarantees:
//! 1. One call to [`CpuThrottle::pause`] sleeps for at most [`THROTTLE_SLEEP`], so jobs always make
//!    progress.
//! 2. If sleeping does not bring CPU usage down because other threads use the cores, jobs are
//!    throttled for only 1 second in every 8.
//! 3. Jobs are not throttled while a caller waits for a flush that it requested, or if the clock
//!    does not report CPU time.
//!
//! Without a quota, the throttle would only cost throughput, so it is off unless
//! [`Options::throttle_background_cpu`](crate::Options::throttle_background_cpu) enables it. It
//! ignores other processes that share the quota.

use crate::base::clock::Clock;
use crate::base::sync::Mutex;
use crate::job::cgroup::effective_quota;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Fraction of each core that the process may use before jobs are throttled.
const CPU_SHARE_MAX: f64 = 0.8;
/// Duration of one throttling sleep, about 3 times the work done between two pauses. Sleeping only
/// as long as the deficit would sleep so often that the p99.9 write latency more than doubles.
pub const THROTTLE_SLEEP: Duration = Duration::from_millis(3);
/// Maximum credit, in seconds of CPU time per core. It is small compared with a quota period.
const CREDIT_MAX: f64 = 0.005;
/// Maximum deficit, in seconds of CPU time per core. It is small compared with a quota period.
const DEFICIT_MAX: f64 = 0.01;
/// While a deficit persists, jobs are throttled only in the first second of each period of this
/// many seconds.
const RETRY_PERIOD_SECS: u64 = 8;

/// Throttles background jobs to keep the process below 80% CPU utilization.
#[derive(Debug)]
pub struct CpuThrottle {
    clock: Arc<dyn Clock>,
    /// `None` if throttling is disabled.
    budget: Option<Mutex<CpuBudget>>,
    bypass_count: AtomicUsize,
}

/// A guard that disables CPU throttling for all jobs until it is dropped.
#[derive(Debug)]
pub struct ThrottleBypass<'a>(&'a AtomicUsize);

impl Drop for ThrottleBypass<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A leaky bucket that compares the CPU time used by the process with its allowed share.
#[derive(Debug, Default)]
struct CpuBudget {
    cores: f64,
    /// (Monotonic time, process CPU time) at the last update.
    last_sample: (Duration, Duration),
    /// CPU time used beyond the allowed share, in seconds per core. A negative value is credit.
    deficit: f64,
    /// The last time at which there was no deficit.
    deficit_since: Duration,
}

impl CpuThrottle {
    /// Creates a throttle for a process that may use `cores` cores. With `None`, it never sleeps.
    pub fn new(clock: Arc<dyn Clock>, cores: Option<f64>) -> CpuThrottle {
        let budget = cores.map(|cores| Mutex::new(CpuBudget { cores, ..CpuBudget::default() }));
        CpuThrottle { clock, budget, bypass_count: AtomicUsize::new(0) }
    }

    /// Creates the throttle for this process, which has `cores` cores. If `is_enabled` is `None`,
    /// the throttle is enabled only under a cgroup CPU quota.
    pub fn for_process(
        clock: Arc<dyn Clock>,
        is_enabled: Option<bool>,
        cores: usize,
    ) -> CpuThrottle {
        let cores = match is_enabled {
            None => effective_quota(),
            Some(true) => Some(effective_quota().unwrap_or(cores as f64)),
            Some(false) => None,
        };
        CpuThrottle::new(clock, cores)
    }

    /// Disables throttling until the guard is dropped. Used by callers that wait for a job and may
    /// block other threads meanwhile.
    pub fn bypass(&self) -> ThrottleBypass<'_> {
        self.bypass_count.fetch_add(1, Ordering::Relaxed);
        ThrottleBypass(&self.bypass_count)
    }

    /// Sleeps if the process is over its CPU share, and yields otherwise. A job should call this
    /// after about every millisecond of work.
    pub fn pause(&self) {
        if let Some(budget) = &self.budget {
            let cpu = self.clock.process_cpu();
            let may_sleep = !cpu.is_zero() && self.bypass_count.load(Ordering::Relaxed) == 0;
            if may_sleep && budget.lock().update(self.clock.now(), cpu) {
                return self.clock.sleep(THROTTLE_SLEEP);
            }
        }
        // Without the yield, a foreground thread waiting for this core would not run until the next
        // scheduler tick, which raises tail latency.
        std::thread::yield_now();
    }
}

impl CpuBudget {
    /// Records that the process has used `cpu` in total at time `now`. Returns true if the job
    /// should sleep.
    fn update(&mut self, now: Duration, cpu: Duration) -> bool {
        // Concurrent jobs may take the lock in a different order than they read the CPU time.
        let cpu = cpu.max(self.last_sample.1);
        let used = (cpu - self.last_sample.1).as_secs_f64() / self.cores;
        let allowed = now.saturating_sub(self.last_sample.0).as_secs_f64() * CPU_SHARE_MAX;
        self.last_sample = (now, cpu);
        if self.deficit <= 0.0 {
            self.deficit_since = now;
        }
        self.deficit = (self.deficit + used - allowed).clamp(-CREDIT_MAX, DEFICIT_MAX);
        let deficit_duration = now.saturating_sub(self.deficit_since);
        self.deficit > 0.0 && deficit_duration.as_secs().is_multiple_of(RETRY_PERIOD_SECS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock::ManualClock;

    /// Simulates a 2-core process with one background job.
    struct Process {
        budget: CpuBudget,
        now: Duration,
        cpu: Duration,
    }

    impl Process {
        fn new() -> Process {
            let budget = CpuBudget { cores: 2.0, ..CpuBudget::default() };
            Process { budget, now: Duration::ZERO, cpu: Duration::ZERO }
        }

        /// Runs for `time` while other threads use `other_cores` cores. Returns the fraction of the
        /// time that the job spent working.
        fn run(&mut self, other_cores: f64, time: Duration) -> f64 {
            let (end, work) = (self.now + time, Duration::from_millis(1));
            let mut worked = Duration::ZERO;
            while self.now < end {
                let should_sleep = self.budget.update(self.now, self.cpu);
                let step = if should_sleep { work + THROTTLE_SLEEP } else { work };
                self.now += step;
                self.cpu += work + step.mul_f64(other_cores);
                worked += work;
            }
            worked.div_duration_f64(time)
        }
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn job_uses_the_remaining_cpu_share() {
        assert_eq!(Process::new().run(0.5, SECOND), 1.0);
        assert!((0.58..0.62).contains(&Process::new().run(1.0, 10 * SECOND)));
    }

    /// A clock on which time advances only during sleeps, while CPU time grows on every read.
    #[derive(Debug, Default)]
    struct OverloadedClock {
        slept: ManualClock,
        cpu: ManualClock,
    }

    impl Clock for OverloadedClock {
        fn now(&self) -> Duration {
            self.slept.now()
        }

        fn sleep(&self, duration: Duration) {
            self.slept.sleep(duration);
        }

        fn process_cpu(&self) -> Duration {
            self.cpu.sleep(SECOND);
            self.cpu.now()
        }
    }

    #[test]
    fn bypass_disables_throttling() {
        let throttle = CpuThrottle::new(Arc::<OverloadedClock>::default(), Some(2.0));
        let pause_sleeps = || {
            let start = throttle.clock.now();
            throttle.pause();
            throttle.clock.now() - start >= THROTTLE_SLEEP
        };
        let bypass = throttle.bypass();
        assert!(!pause_sleeps());
        drop(bypass);
        assert!(pause_sleeps());
    }

    #[test]
    fn jobs_sleep_only_under_a_quota_or_on_request() {
        let sleeps = |is_enabled| {
            let clock = Arc::<OverloadedClock>::default();
            let start = clock.now();
            CpuThrottle::for_process(clock.clone(), is_enabled, 2).pause();
            clock.now() - start >= THROTTLE_SLEEP
        };
        assert!(sleeps(Some(true)) && !sleeps(Some(false)));
        assert_eq!(sleeps(None), effective_quota().is_some());
    }

    #[test]
    fn idle_time_does_not_allow_a_long_burst() {
        let mut process = Process::new();
        process.now += 3600 * SECOND;
        assert!(process.run(1.0, SECOND / 10) < 0.75);
    }

    #[test]
    fn throttle_backs_off_while_ineffective_and_then_resumes() {
        let mut process = Process::new();
        assert!(process.run(1.7, 80 * SECOND) > 0.9);
        process.run(1.0, 9 * SECOND);
        assert!(process.run(1.0, 4 * SECOND) < 0.62);
    }
}
