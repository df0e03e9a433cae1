//! Group commit for WAL syncs: concurrent callers share one write and sync, and only one is in
//! flight at a time.
//!
//! ```text
//! callers ─► open group ─(closed by its leader)─► one write + sync ─► all members woken
//!                ▲                                      │
//!                └── callers arriving meanwhile ◄───────┘ the first of them leads next
//! ```
//!
//! The first caller to join a group while another is being written becomes the *next leader*. It is
//! woken before the followers of the finished group, to minimize the time that the disk is idle.
//! Those followers are likely to commit again soon. So if the last group had more than one member,
//! the new leader first yields until its group is as large, for at most [`REGROUP_WAIT`]. Without
//! this wait groups halve in size, and allowing two syncs in flight shrinks them further. Both
//! alternatives were measured to be slower.
//!
//! Guarantees:
//! 1. A call returns only after the end of a `write` that started after the call.
//! 2. At most one `write` runs at a time.
//! 3. An uncontended caller neither waits nor makes any extra system call.

use crate::base::clock::Clock;
use crate::base::sync::atomic::{AtomicU32, Ordering};
use crate::base::sync::{Futex, Mutex, thread};
use std::time::Duration;

/// Maximum time that a leader waits for its group to fill.
const REGROUP_WAIT: Duration = Duration::from_micros(30);

#[derive(Debug)]
struct GroupState {
    /// Id of the group that new callers join.
    open_group: u32,
    /// Size of the open group.
    member_count: u32,
    /// A leader is active, or the next leader has been woken.
    has_leader: bool,
    /// Size of the last finished group.
    last_group_size: u32,
}

#[derive(Debug)]
pub(super) struct SyncGroup {
    state: Mutex<GroupState>,
    /// Copy of `state.member_count` that a waiting leader polls without the lock.
    member_count: AtomicU32,
    /// Futex words, indexed by the parity of the group id. Each holds the last finished group of
    /// that parity. At most two groups exist (one being written, one open), so a wakeup reaches
    /// only one group.
    finished: [Futex; 2],
    /// Futex word: id of the group whose leader may start.
    next_to_lead: Futex,
}

enum Role {
    Leader,
    NextLeader,
    Follower,
}

impl SyncGroup {
    pub(super) fn new() -> SyncGroup {
        SyncGroup {
            state: Mutex::new(GroupState {
                open_group: 2,
                member_count: 0,
                has_leader: false,
                last_group_size: 0,
            }),
            member_count: AtomicU32::new(0),
            finished: [Futex::new(0), Futex::new(1)],
            next_to_lead: Futex::new(0),
        }
    }

    /// Returns once a `write` that started after this call has finished, on this thread or another.
    /// The caller must check the outcome itself.
    pub(super) fn run(&self, clock: &dyn Clock, write: impl FnOnce()) {
        let (group, role) = self.join();
        match role {
            Role::Follower => {
                let word = &self.finished[(group & 1) as usize];
                wait_until(word, |value| value.wrapping_sub(group) as i32 >= 0);
            }
            Role::NextLeader => {
                wait_until(&self.next_to_lead, |value| value == group);
                self.lead(group, clock, write);
            }
            Role::Leader => self.lead(group, clock, write),
        }
    }

    fn join(&self) -> (u32, Role) {
        let mut state = self.state.lock();
        state.member_count += 1;
        self.member_count.store(state.member_count, Ordering::Relaxed);
        let role = match (state.has_leader, state.member_count) {
            (false, _) => Role::Leader,
            (true, 1) => Role::NextLeader,
            (true, _) => Role::Follower,
        };
        state.has_leader = true;
        (state.open_group, role)
    }

    fn lead(&self, group: u32, clock: &dyn Clock, write: impl FnOnce()) {
        let target_size = self.state.lock().last_group_size;
        if target_size > 1 {
            let deadline = clock.now() + REGROUP_WAIT;
            while self.member_count.load(Ordering::Relaxed) < target_size && clock.now() < deadline
            {
                thread::yield_now();
            }
        }
        let size = {
            let mut state = self.state.lock();
            state.open_group = group.wrapping_add(1);
            self.member_count.store(0, Ordering::Relaxed);
            std::mem::take(&mut state.member_count)
        };
        write();
        let has_next_leader = {
            let mut state = self.state.lock();
            state.last_group_size = size;
            state.has_leader = state.member_count > 0;
            state.has_leader
        };
        if has_next_leader {
            self.next_to_lead.store(group.wrapping_add(1), Ordering::Release);
            self.next_to_lead.wake_all();
        }
        self.finished[(group & 1) as usize].store(group, Ordering::Release);
        if size > 1 {
            self.finished[(group & 1) as usize].wake_all();
        }
    }
}

fn wait_until(word: &Futex, condition: impl Fn(u32) -> bool) {
    loop {
        let value = word.load(Ordering::Acquire);
        if condition(value) {
            return;
        }
        word.sleep_while(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock::SystemClock;
    use std::sync::atomic::{AtomicBool, AtomicU64};

    #[test]
    fn run_waits_for_a_write_started_after_the_call() {
        const THREADS: u64 = 12;
        const ROUNDS: u64 = 500;
        let (group, clock) = (SyncGroup::new(), SystemClock::new());
        let (appended, durable) = (AtomicU64::new(0), AtomicU64::new(0));
        let (busy, writes) = (AtomicBool::new(false), AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    for _ in 0..ROUNDS {
                        let position = appended.fetch_add(1, Ordering::SeqCst) + 1;
                        group.run(&clock, || {
                            assert!(
                                !busy.swap(true, Ordering::SeqCst),
                                "two writes ran concurrently"
                            );
                            let target = appended.load(Ordering::SeqCst);
                            std::thread::yield_now();
                            durable.store(target, Ordering::SeqCst);
                            writes.fetch_add(1, Ordering::SeqCst);
                            busy.store(false, Ordering::SeqCst);
                        });
                        assert!(durable.load(Ordering::SeqCst) >= position);
                    }
                });
            }
        });
        let writes = writes.load(Ordering::SeqCst);
        assert!(writes < THREADS * ROUNDS, "{writes} writes: no calls were grouped");
    }
}
