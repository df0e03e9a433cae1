//! Headroom: flushes and compactions rest while the process uses more than four fifths of its cores.
//!
//! Low priority is not enough. Containers and virtual machines get their cores as a quota for each tenth of a second, of which the work of the system and of a virtual
//! device is paid too. A process that has used it up is stopped with all its threads until the next one begins, whatever their priority. Jobs that rest
//! fall behind, and the price of a byte ([`pace`](super::pace)) turns that into short waits of the writers. CockroachDB limits its background work for the like reason (its elastic CPU tokens).
//!
//! Overwriting at full speed for 25 to 35 s on 2 cores of a guest, the host took 740 ms away from it without rests and 10 to 40 with them. Rests only as long as the overdraft
//! were so many that they showed in p99.9 of the puts: 17 us against 7.
//!
//! Promises:
//! 1. A job rests for [`REST`] at most in one pause, so it never stands still.
//! 2. Where the rests make no room, because others use the cores, jobs rest in one second out of eight only.
//! 3. Nobody rests while a caller waits for a flush that he has asked for, nor by a clock that knows no CPU time.
//!
//! Left out: what other processes use, and fractions of a core. A quota counts as its whole cores, and as one at least.

use crate::base::clock::Clock;
use crate::base::sync::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// What the process may use of each core before jobs rest.
const SHARE: f64 = 0.8;
/// One rest; about three times the work between two pauses.
pub const REST: Duration = Duration::from_millis(3);
/// For each core: seconds of CPU time that can be saved up, and that can be owed. Both are a small part of a quota.
const CREDIT_MAX: f64 = 0.005;
const OVERDRAFT_MAX: f64 = 0.01;
/// While the overdraft lasts, jobs rest in the first of so many seconds.
const TRY_EVERY_SECS: u64 = 8;

/// See the head of the file.
#[derive(Debug)]
pub struct Headroom {
    clock: Arc<dyn Clock>,
    account: Mutex<Account>,
    hurries: AtomicUsize,
}

/// No job rests as long as this lives.
#[derive(Debug)]
pub struct Hurry<'a>(&'a AtomicUsize);

impl Drop for Hurry<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The CPU time of the process against its share: a leaky bucket.
#[derive(Debug, Default)]
struct Account {
    cores: f64,
    /// The time and the CPU time of the last entry.
    last: (Duration, Duration),
    /// Seconds for each core; negative for credit.
    overdraft: f64,
    /// When there was none for the last time.
    even_at: Duration,
}

impl Headroom {
    /// For a process that may use so many cores.
    pub fn new(clock: Arc<dyn Clock>, cores: usize) -> Headroom {
        let account = Account { cores: cores as f64, ..Account::default() };
        Headroom { clock, account: Mutex::new(account), hurries: AtomicUsize::new(0) }
    }

    /// For whoever waits for a job, and may hold up others meanwhile.
    pub fn hurry(&self) -> Hurry<'_> {
        self.hurries.fetch_add(1, Ordering::Relaxed);
        Hurry(&self.hurries)
    }

    /// Rests, or offers the core. For a job that has worked for about a millisecond.
    pub fn pause(&self) {
        let cpu = self.clock.process_cpu();
        let may_rest = !cpu.is_zero() && self.hurries.load(Ordering::Relaxed) == 0;
        if may_rest && self.account.lock().enter(self.clock.now(), cpu) {
            return self.clock.sleep(REST);
        }
        // A caller's thread that waits for this core would else get it at a tick of the system: 1 to 4 puts of 40 M took over 6 ms, not 22 to 30.
        std::thread::yield_now();
    }
}

impl Account {
    /// Notes that the process has used `cpu` until `now`; true if a job should rest.
    fn enter(&mut self, now: Duration, cpu: Duration) -> bool {
        // Of two jobs, the one that read the CPU time first may come second.
        let cpu = cpu.max(self.last.1);
        let used = (cpu - self.last.1).as_secs_f64() / self.cores;
        let allowed = now.saturating_sub(self.last.0).as_secs_f64() * SHARE;
        self.last = (now, cpu);
        if self.overdraft <= 0.0 {
            self.even_at = now;
        }
        self.overdraft = (self.overdraft + used - allowed).clamp(-CREDIT_MAX, OVERDRAFT_MAX);
        let owed_for = now.saturating_sub(self.even_at);
        self.overdraft > 0.0 && owed_for.as_secs().is_multiple_of(TRY_EVERY_SECS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock::ManualClock;

    /// One job on 2 cores, beside others that use so many.
    struct Process {
        account: Account,
        now: Duration,
        cpu: Duration,
    }

    impl Process {
        fn new() -> Process {
            let account = Account { cores: 2.0, ..Account::default() };
            Process { account, now: Duration::ZERO, cpu: Duration::ZERO }
        }

        /// The share of the time in which the job works.
        fn run(&mut self, others: f64, time: Duration) -> f64 {
            let (end, work) = (self.now + time, Duration::from_millis(1));
            let mut worked = Duration::ZERO;
            while self.now < end {
                let rests = self.account.enter(self.now, self.cpu);
                let step = if rests { work + REST } else { work };
                self.now += step;
                self.cpu += work + step.mul_f64(others);
                worked += work;
            }
            worked.div_duration_f64(time)
        }
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_job_takes_what_the_others_leave_of_the_share() {
        assert_eq!(Process::new().run(0.5, SECOND), 1.0);
        assert!((0.58..0.62).contains(&Process::new().run(1.0, 10 * SECOND)));
    }

    /// Time passes in sleeps only, while the process uses ever more CPU.
    #[derive(Debug, Default)]
    struct Overdrawn {
        slept: ManualClock,
        cpu: ManualClock,
    }

    impl Clock for Overdrawn {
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
    fn nobody_rests_while_a_caller_waits() {
        let headroom = Headroom::new(Arc::<Overdrawn>::default(), 2);
        let rests = || {
            let before = headroom.clock.now();
            headroom.pause();
            headroom.clock.now() - before >= REST
        };
        let hurry = headroom.hurry();
        assert!(!rests());
        drop(hurry);
        assert!(rests());
    }

    #[test]
    fn a_long_time_without_work_buys_no_long_burst() {
        let mut process = Process::new();
        process.now += 3600 * SECOND;
        assert!(process.run(1.0, SECOND / 10) < 0.75);
    }

    #[test]
    fn a_job_does_not_starve_where_its_rests_are_in_vain_and_rests_again_when_they_are_not() {
        let mut process = Process::new();
        assert!(process.run(1.7, 80 * SECOND) > 0.9);
        process.run(1.0, 9 * SECOND);
        assert!(process.run(1.0, 4 * SECOND) < 0.62);
    }
}
