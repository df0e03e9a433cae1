//! A database whose disk calls can be held back, and which fails its test if a task calls the disk
//! or sleeps.

use super::executor::{Executor, Task, is_in_task};
use std::cell::RefCell;
use std::future::poll_fn;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use treering_lsm::io::fault::{Call, Fault, FaultDisk};
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{
    Background, Clock, Db, Environment, EventListener, Options, StallBegun, SystemClock,
    WriteFuture,
};

/// Ends a test that would otherwise deadlock.
const TIMEOUT: Duration = Duration::from_secs(60);

thread_local! {
    /// Dropped when the thread exits.
    static THREAD_TOKEN: RefCell<Option<Arc<String>>> = const { RefCell::new(None) };
}

/// Records what the threads of the database do. It is also the database's clock and listener.
#[derive(Debug, Default)]
pub(super) struct Observer {
    clock: SystemClock,
    violations: Mutex<Vec<String>>,
    /// The names of the threads that have called the disk. A running thread holds a clone.
    threads: Mutex<Vec<Arc<String>>>,
    pub(super) sleep_count: AtomicUsize,
    pub(super) stall_begun: Notify,
}

impl Observer {
    fn record_call(&self, call: Call, path: &Path) {
        if is_in_task() {
            self.violations.lock().unwrap().push(format!("a task called {call:?} on {path:?}"));
        }
        THREAD_TOKEN.with_borrow_mut(|token| {
            token.get_or_insert_with(|| {
                let name = Arc::new(std::thread::current().name().unwrap_or_default().to_owned());
                self.threads.lock().unwrap().push(Arc::clone(&name));
                name
            });
        });
    }

    /// Returns the number of running threads with this name that have called the disk.
    pub(super) fn thread_count(&self, name: &str) -> usize {
        let threads = self.threads.lock().unwrap();
        threads.iter().filter(|it| ***it == name && Arc::strong_count(it) > 1).count()
    }
}

impl Clock for Observer {
    fn now(&self) -> Duration {
        self.clock.now()
    }

    fn sleep(&self, duration: Duration) {
        if is_in_task() {
            self.violations.lock().unwrap().push("a task slept".to_owned());
        }
        self.sleep_count.fetch_add(1, Ordering::Relaxed);
        self.clock.sleep(duration);
    }
}

impl EventListener for Observer {
    fn stall_begun(&self, _event: &StallBegun) {
        self.stall_begun.notify_one();
    }
}

/// Blocks disk calls until it is opened. It is the clock on which the disk sleeps for a delay.
#[derive(Debug, Default)]
pub(super) struct Gate {
    observer: Arc<Observer>,
    is_closed: Mutex<bool>,
    opened: Condvar,
    /// Notified when a call blocks.
    pub(super) reached: Notify,
}

impl Gate {
    pub(super) fn open(&self) {
        *self.is_closed.lock().unwrap() = false;
        self.opened.notify_all();
    }
}

impl Clock for Gate {
    fn now(&self) -> Duration {
        self.observer.now()
    }

    fn sleep(&self, _duration: Duration) {
        let is_closed = self.is_closed.lock().unwrap();
        if *is_closed {
            self.reached.notify_one();
        }
        let timeout = if is_in_task() { Duration::ZERO } else { TIMEOUT };
        let (mut is_closed, _) =
            self.opened.wait_timeout_while(is_closed, timeout, |it| *it).unwrap();
        if std::mem::take(&mut *is_closed) {
            self.observer.violations.lock().unwrap().push("no task opened the gate".to_owned());
        }
    }
}

pub(super) struct Rig {
    pub(super) db: Db,
    pub(super) sim: SimDisk,
    pub(super) disk: FaultDisk,
    pub(super) gate: Arc<Gate>,
    pub(super) observer: Arc<Observer>,
}

impl Rig {
    pub(super) fn new(options: &Options) -> Rig {
        Rig::open(SimDisk::new(1), options)
    }

    pub(super) fn open(sim: SimDisk, options: &Options) -> Rig {
        let observer = Arc::new(Observer::default());
        let gate = Arc::new(Gate { observer: Arc::clone(&observer), ..Gate::default() });
        let disk = FaultDisk::with_clock(Arc::new(sim.clone()), 1, gate.clone());
        let recorder = Arc::clone(&observer);
        let record = move |call, path: &Path| {
            recorder.record_call(call, path);
            false
        };
        disk.fail_matching(record, libc::EIO, false);
        let environment = Environment {
            clock: observer.clone(),
            background: Background::Threads,
            listener: Some(observer.clone()),
            ..Environment::manual(Arc::new(disk.clone()))
        };
        let db = Db::open_in(environment, "/db", options.clone()).unwrap();
        Rig { db, sim, disk, gate, observer }
    }

    /// Like `new`, but the free space has been measured, so the next small writes commit inline.
    pub(super) fn warm(options: &Options) -> Rig {
        let rig = Rig::new(options);
        rig.db.delete(b"warm").unwrap();
        rig
    }

    /// Closes the gate for the disk calls that match.
    pub(super) fn hold(&self, matches: impl Fn(Call, &Path) -> bool + Send + Sync + 'static) {
        *self.gate.is_closed.lock().unwrap() = true;
        self.disk.fail_matching(matches, Fault::Delay(Duration::ZERO), false);
    }

    /// Runs `future` beside a second task, which opens the gate once `future` has returned
    /// `Pending` and a disk call has blocked. Fails if `future` completes before that.
    pub(super) fn run_held(
        &self,
        executor: Executor,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        let (gate, pending) = (Arc::clone(&self.gate), Arc::new(Notify::new()));
        let (opened_gate, was_pending) = (Arc::clone(&gate), Arc::clone(&pending));
        let mut future = Box::pin(future);
        let waiter = poll_fn(move |context| {
            let poll = future.as_mut().poll(context);
            assert!(poll.is_pending() || !*gate.is_closed.lock().unwrap(), "nothing waited");
            pending.notify_one();
            poll
        });
        let opener = async move {
            was_pending.notified().await;
            opened_gate.reached.notified().await;
            opened_gate.open();
        };
        executor.run_all([Box::pin(waiter) as Task, Box::pin(opener)]);
    }

    /// Blocks until a disk call has reached the gate.
    pub(super) fn wait_for_gate(&self) {
        let gate = Arc::clone(&self.gate);
        Executor::HandWritten.run(async move { gate.reached.notified().await });
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.gate.open();
        let violations = self.observer.violations.lock().unwrap().clone();
        assert!(std::thread::panicking() || violations.is_empty(), "{violations:#?}");
    }
}

/// Returns the disk as it would be after losing everything that is not synced.
pub(super) fn cut_power(sim: &SimDisk) -> SimDisk {
    sim.after_power_cut(1, LossModel::DropAll)
}

/// Returns true if the call that created `write` has completed it without another thread.
pub(super) fn was_inline(write: &WriteFuture) -> bool {
    format!("{write:?}") == "WriteFuture(ready)"
}

/// Returns the keys and values of the default keyspace.
pub(super) fn contents(db: &Db) -> Vec<(Vec<u8>, Vec<u8>)> {
    db.range(..).unwrap().map(Result::unwrap).map(|(key, value)| (key, value.to_vec())).collect()
}
