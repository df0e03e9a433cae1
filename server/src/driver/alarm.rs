//! When the node is to be told of the time: one task sleeps until then, and whoever has stepped the node says whether that is too late now.
//!
//! Every step looks at the node's timers, so a busy node needs no alarm, and an idle one only that of its heartbeat.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::Notify;

/// A timer may be so late before the sleeper is woken for it: most are set anew long before.
const SLACK: Duration = Duration::from_millis(10);
/// Shortest sleep.
const SLEEP_MIN: Duration = Duration::from_millis(1);
/// Longest sleep.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// See the head of the file. Times are those of the steady clock.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    times: Mutex<Times>,
    sooner: Notify,
}

#[derive(Debug, Default)]
struct Times {
    /// The first timer of the node.
    due: Duration,
    /// When the sleeper wakes by itself; zero once it was woken.
    waking: Duration,
}

impl Alarm {
    /// Says when the first timer of the node is due, if it has one.
    pub(super) fn set(&self, due_us: Option<u64>) {
        let mut times = self.times.lock();
        times.due = due_us.map_or(Duration::MAX, Duration::from_micros);
        if times.due < times.waking.saturating_sub(SLACK) {
            times.waking = Duration::ZERO;
            drop(times);
            self.sooner.notify_one();
        }
    }

    /// Ends when a timer is due, or before. One task at a time.
    pub(super) async fn wait(&self, now: Duration) {
        let _woken_or_due = tokio::time::timeout(self.plan(now), self.sooner.notified()).await;
    }

    /// How long to sleep.
    fn plan(&self, now: Duration) -> Duration {
        let mut times = self.times.lock();
        let sleep = times.due.saturating_sub(now).clamp(SLEEP_MIN, SLEEP_MAX);
        times.waking = now + sleep;
        sleep
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    #[test]
    fn the_sleeper_is_woken_once_and_only_for_a_timer_that_it_would_miss() {
        let alarm = Alarm::default();
        let wakes = |due_ms: Option<u64>| {
            alarm.set(due_ms.map(|ms| ms * 1000));
            pin!(alarm.sooner.notified()).enable()
        };
        assert!(!wakes(Some(150)));
        assert_eq!(alarm.plan(Duration::from_millis(50)), Duration::from_millis(100));
        assert_eq!([None, Some(145), Some(70), Some(60)].map(wakes), [false, false, true, false]);
        assert_eq!(alarm.plan(Duration::from_millis(55)), Duration::from_millis(5));
        assert_eq!(alarm.plan(Duration::from_millis(65)), SLEEP_MIN);
    }
}
