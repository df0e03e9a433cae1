//! Wakes the state machine when its next timer is due.
//!
//! One task sleeps until the earliest timer. After stepping the state machine, the driver reports
//! the new earliest timer, and the task is woken if it would oversleep.
//!
//! Every step also fires due timers, so a busy node does not need the alarm, and an idle node needs
//! it only for heartbeats.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::Notify;

/// A timer may fire this late before the task is woken early for it. Most timers are reset long
/// before they are due.
const SLACK: Duration = Duration::from_millis(10);
const SLEEP_MIN: Duration = Duration::from_millis(1);
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// A resettable deadline that one task sleeps on. All times are readings of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    schedule: Mutex<Schedule>,
    wake_early: Notify,
}

#[derive(Debug, Default)]
struct Schedule {
    /// When the state machine's earliest timer is due.
    due_at: Duration,
    /// When the task's current sleep ends. Zero once the task has been notified.
    wakes_at: Duration,
}

impl Alarm {
    /// Sets the time of the earliest timer, or `None` if there is no timer.
    pub(super) fn set(&self, due_us: Option<u64>) {
        let mut schedule = self.schedule.lock();
        schedule.due_at = due_us.map_or(Duration::MAX, Duration::from_micros);
        if schedule.due_at < schedule.wakes_at.saturating_sub(SLACK) {
            schedule.wakes_at = Duration::ZERO;
            drop(schedule);
            self.wake_early.notify_one();
        }
    }

    /// Sleeps until a timer is due. May return early. Only one task may wait at a time.
    pub(super) async fn wait(&self, now: Duration) {
        let _result =
            tokio::time::timeout(self.schedule_sleep(now), self.wake_early.notified()).await;
    }

    /// Returns how long to sleep, and records when that sleep ends.
    fn schedule_sleep(&self, now: Duration) -> Duration {
        let mut schedule = self.schedule.lock();
        let sleep = schedule.due_at.saturating_sub(now).clamp(SLEEP_MIN, SLEEP_MAX);
        schedule.wakes_at = now + sleep;
        sleep
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    #[test]
    fn wakes_once_and_only_for_a_timer_it_would_miss() {
        let alarm = Alarm::default();
        let wakes = |due_ms: Option<u64>| {
            alarm.set(due_ms.map(|ms| ms * 1000));
            pin!(alarm.wake_early.notified()).enable()
        };
        assert!(!wakes(Some(150)));
        assert_eq!(alarm.schedule_sleep(Duration::from_millis(50)), Duration::from_millis(100));
        assert_eq!([None, Some(145), Some(70), Some(60)].map(wakes), [false, false, true, false]);
        assert_eq!(alarm.schedule_sleep(Duration::from_millis(55)), Duration::from_millis(5));
        assert_eq!(alarm.schedule_sleep(Duration::from_millis(65)), SLEEP_MIN);
    }
}
