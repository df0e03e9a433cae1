//! Supervises the background work of a node. Each task has a name, a state and a last error.
//!
//! A task *fails* if it panics, or if it returns although it should run until the shutdown. The
//! supervisor restarts nothing, because a panic can leave shared state half-updated. The node waits
//! for [`Supervisor::failure`] and shuts down, and a new process recovers from the disk.
//!
//! An error that a task retries is not a failure. The task passes it to [`report_error`].
//!
//! Work that depends only on replicated data would panic on every node, and again after a restart.
//! A task catches such a panic, and passes it to [`report_panic`], which degrades the node instead.

use crate::base::planted;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle, JoinSet};

/// An error is truncated to this many characters.
const ERROR_CHARACTER_COUNT_MAX: usize = 200;

tokio::task_local! {
    /// The supervisor and the name of the running task or thread.
    static CURRENT: (Supervisor, &'static str);
}

/// Records a recoverable error of the calling task or thread. Does nothing if it is not supervised.
pub fn report_error(error: impl Display) {
    // Released programs can call the code of a task without a supervisor.
    let _ = CURRENT.try_with(|(supervisor, name)| supervisor.report_error(name, error));
}

/// Like [`report_error`], for a panic that the calling task has caught.
pub fn report_panic(cause: impl Display) {
    let _ = CURRENT.try_with(|(supervisor, name)| supervisor.report_panic(name, cause));
}

/// Runs a pure function on a blocking thread. Reports a panic, and then returns `None`.
pub async fn run_pure<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| error.is_panic().then(|| report_panic(error))).ok()
}

/// The status of the tasks with one name.
#[derive(Clone, Debug, Default)]
pub struct TaskStatus {
    running_count: usize,
    has_failed: bool,
    /// The number of recoverable errors and failures.
    pub error_count: u64,
    /// The latest of them, truncated but not escaped.
    pub last_error: Option<String>,
}

impl TaskStatus {
    /// Returns `running`, `stopped` or `failed`.
    pub fn state(&self) -> &'static str {
        match self.running_count {
            _ if self.has_failed => "failed",
            0 => "stopped",
            _ => "running",
        }
    }

    fn record(&mut self, error: &str) {
        self.error_count += 1;
        self.last_error = Some(error.chars().take(ERROR_CHARACTER_COUNT_MAX).collect());
    }
}

/// The failure of a task.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the background task `{name}` {cause}")]
pub struct Failure {
    name: &'static str,
    cause: String,
}

/// A handle to the background work of a node. Tasks that do the same work share a name.
#[derive(Clone, Default)]
pub struct Supervisor(Arc<Shared>);

#[derive(Default)]
struct Shared {
    registry: Mutex<Registry>,
    /// The first failure. Later ones are often its consequences.
    failure: watch::Sender<Option<Failure>>,
    /// The task that has last caught a panic.
    caught_panic: watch::Sender<&'static str>,
    /// The tasks that the start of the shutdown cancels, and those that its end cancels.
    serving: Mutex<JoinSet<()>>,
    lasting: Mutex<JoinSet<()>>,
}

#[derive(Default)]
struct Registry {
    statuses: BTreeMap<&'static str, TaskStatus>,
    /// Once the shutdown has begun, any task may return.
    is_stopping: bool,
}

/// Cancels all tasks when it is dropped. Threads end once their inputs close.
pub struct CancelOnDrop(Supervisor);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let Shared { registry, serving, lasting, .. } = &*self.0.0;
        registry.lock().is_stopping = true;
        for tasks in [serving, lasting] {
            let tasks = std::mem::take(&mut *tasks.lock());
            drop(tasks);
        }
    }
}

impl Supervisor {
    /// Spawns a task that must run until the shutdown begins, and is cancelled when it ends.
    pub fn spawn(&self, name: &'static str, work: impl Future + Send + 'static) {
        self.spawn_on(name, &Handle::current(), work);
    }

    /// Like [`Supervisor::spawn`], on `runtime`.
    pub fn spawn_on(
        &self,
        name: &'static str,
        runtime: &Handle,
        work: impl Future + Send + 'static,
    ) {
        add(&self.0.lasting, self.supervise(name, work), runtime);
    }

    /// Like [`Supervisor::spawn`], for a task that [`Supervisor::begin_shutdown`] cancels.
    pub fn spawn_while_serving(&self, name: &'static str, work: impl Future + Send + 'static) {
        add(&self.0.serving, self.supervise(name, work), &Handle::current());
    }

    /// Like [`Supervisor::spawn`], for a task that returns when its work is done.
    pub fn spawn_finite(&self, name: &'static str, work: impl Future + Send + 'static) {
        add(&self.0.lasting, self.register(name, true).run(boxed(work)), &Handle::current());
    }

    /// Treats a panic of `task` as a failure, at no cost for its polls. The task may return.
    pub fn watch(&self, name: &'static str, runtime: &Handle, task: JoinHandle<()>) {
        let watching = async {
            if let Err(Ok(panic)) = task.await.map_err(JoinError::try_into_panic) {
                resume_unwind(panic);
            }
        };
        add(&self.0.lasting, self.register(name, true).run(Box::pin(watching)), runtime);
    }

    /// Like [`Supervisor::spawn`], but the caller spawns and cancels the result.
    pub fn supervise(
        &self,
        name: &'static str,
        work: impl Future + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        self.register(name, false).run(boxed(work))
    }

    /// Spawns a thread that must run until the shutdown begins. It is named `treering-NAME`.
    pub fn spawn_thread(
        &self,
        name: &'static str,
        work: impl FnOnce() + Send + 'static,
    ) -> std::io::Result<()> {
        self.spawn_named_thread(name, format!("treering-{name}"), Box::new(work))
    }

    /// Like [`Supervisor::spawn_thread`], with another name for the thread.
    pub(crate) fn spawn_named_thread(
        &self,
        name: &'static str,
        thread_name: String,
        work: Box<dyn FnOnce() + Send>,
    ) -> std::io::Result<()> {
        let (task, current) = (self.register(name, false), (self.clone(), name));
        let run =
            move || task.end(catch_unwind(AssertUnwindSafe(|| CURRENT.sync_scope(current, work))));
        std::thread::Builder::new().name(thread_name).spawn(run).map(drop)
    }

    /// Records a recoverable error of the task `name`.
    pub fn report_error(&self, name: &'static str, error: impl Display) {
        assert!(!planted::panics_on_error(name), "planted panic");
        let error = error.to_string();
        self.0.registry.lock().statuses.entry(name).or_default().record(&error);
    }

    /// Records a panic that the task `name` has caught.
    pub fn report_panic(&self, name: &'static str, cause: impl Display) {
        self.report_error(name, cause);
        self.0.caught_panic.send_replace(name);
    }

    /// Returns a receiver that gets the name of the task for each caught panic.
    pub fn watch_caught_panics(&self) -> watch::Receiver<&'static str> {
        self.0.caught_panic.subscribe()
    }

    /// Returns the status for each name.
    pub fn statuses(&self) -> BTreeMap<&'static str, TaskStatus> {
        self.0.registry.lock().statuses.clone()
    }

    /// Returns the first failure so far.
    pub fn first_failure(&self) -> Option<Failure> {
        self.0.failure.borrow().clone()
    }

    /// Waits until a task has failed, and returns the first failure.
    pub async fn failure(&self) -> Failure {
        // `self` holds the sender, so the wait cannot fail.
        let _ = self.0.failure.subscribe().wait_for(Option::is_some).await;
        self.first_failure().expect("a task has failed")
    }

    /// Allows all tasks to return. Cancels those of [`Supervisor::spawn_while_serving`], and waits
    /// until they have ended.
    pub async fn begin_shutdown(&self) {
        self.0.registry.lock().is_stopping = true;
        let mut serving = std::mem::take(&mut *self.0.serving.lock());
        serving.shutdown().await;
    }

    /// Returns the guard that ends the shutdown.
    pub fn cancel_on_drop(&self) -> CancelOnDrop {
        CancelOnDrop(self.clone())
    }

    fn register(&self, name: &'static str, is_finite: bool) -> Task {
        self.0.registry.lock().statuses.entry(name).or_default().running_count += 1;
        Task { supervisor: self.clone(), name, is_finite }
    }
}

/// Erases the type of a future, so that the code that runs it is compiled once.
fn boxed(work: impl Future + Send + 'static) -> BoxFuture<'static, ()> {
    Box::pin(async { drop(work.await) })
}

fn add(tasks: &Mutex<JoinSet<()>>, task: BoxFuture<'static, ()>, runtime: &Handle) {
    let mut tasks = tasks.lock();
    while tasks.try_join_next().is_some() {}
    tasks.spawn_on(task, runtime);
}

/// Counts as running until it is dropped.
struct Task {
    supervisor: Supervisor,
    name: &'static str,
    is_finite: bool,
}

impl Task {
    fn run(self, work: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let work = CURRENT.scope((self.supervisor.clone(), self.name), work);
        Box::pin(async move {
            let mut work = pin!(work);
            let result = poll_fn(|context| {
                let polled = catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context)));
                polled.map_or_else(|panic| Poll::Ready(Err(panic)), |poll| poll.map(Ok))
            });
            self.end(result.await);
        })
    }

    fn end(self, result: Result<(), Box<dyn Any + Send>>) {
        let (name, mut registry) = (self.name, self.supervisor.0.registry.lock());
        let cause = match result {
            Ok(()) if self.is_finite || registry.is_stopping => return,
            Ok(()) => "ended unexpectedly".to_owned(),
            Err(panic) => {
                let formatted = panic.downcast_ref::<String>().map(String::as_str);
                let message = formatted.or(panic.downcast_ref::<&str>().copied());
                format!("panicked: {}", message.unwrap_or("no message"))
            }
        };
        let status = registry.statuses.entry(name).or_default();
        status.has_failed = true;
        status.record(&cause);
        self.supervisor.0.failure.send_modify(|first| {
            first.get_or_insert(Failure { name, cause });
        });
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.supervisor.0.registry.lock().statuses.entry(self.name).or_default().running_count -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::task::run_blocking;
    use std::future::pending;
    use tokio::sync::oneshot;

    async fn wait_for_state(supervisor: &Supervisor, name: &str, state: &str) {
        while supervisor.statuses()[name].state() != state {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn panics_and_early_returns_are_failures() {
        type Start = fn(&Supervisor);
        const PANICKED: &str = "panicked: oak";
        const ENDED: &str = "ended unexpectedly";
        fn fail() {
            panic!("{}", String::from("oak"));
        }
        let cases: [(Start, &str); 9] = [
            (|it| it.spawn("task", async { fail() }), PANICKED),
            (|it| it.spawn("task", run_blocking(fail)), PANICKED),
            (|it| it.spawn("task", async {}), ENDED),
            (|it| it.spawn_while_serving("task", async {}), ENDED),
            (|it| it.spawn_finite("task", async { fail() }), PANICKED),
            (|it| it.watch("task", &Handle::current(), tokio::spawn(async { fail() })), PANICKED),
            (|it| it.spawn_thread("task", fail).unwrap(), PANICKED),
            (|it| it.spawn_thread("task", || {}).unwrap(), ENDED),
            (|it| it.spawn("task", async { resume_unwind(Box::new(7)) }), "panicked: no message"),
        ];
        for (start, cause) in cases {
            let supervisor = Supervisor::default();
            supervisor.spawn("task", pending::<()>());
            start(&supervisor);
            assert_eq!(supervisor.failure().await, Failure { name: "task", cause: cause.into() });
            let status = &supervisor.statuses()["task"];
            assert_eq!((status.state(), status.last_error.as_deref()), ("failed", Some(cause)));

            supervisor.spawn("later", async {});
            wait_for_state(&supervisor, "later", "failed").await;
            assert_eq!(supervisor.failure().await.name, "task");
        }
    }

    #[tokio::test]
    async fn reported_errors_are_counted_and_truncated() {
        let supervisor = Supervisor::default();
        report_error("outside any task");
        supervisor.spawn_finite("task", async {
            report_error("first");
            report_error("é".repeat(1000));
        });
        wait_for_state(&supervisor, "task", "stopped").await;
        let status = &supervisor.statuses()["task"];
        assert_eq!(status.error_count, 2);
        assert_eq!(status.last_error, Some("é".repeat(ERROR_CHARACTER_COUNT_MAX)));
        assert_eq!(supervisor.first_failure(), None);
    }

    #[tokio::test]
    async fn panic_of_pure_work_is_announced_and_fails_no_task() {
        let supervisor = Supervisor::default();
        let mut panics = supervisor.watch_caught_panics();
        supervisor.spawn_finite("task", async {
            assert_eq!(run_pure(|| 7).await, Some(7));
            assert_eq!(run_pure::<()>(|| panic!("oak")).await, None);
        });
        panics.changed().await.unwrap();
        wait_for_state(&supervisor, "task", "stopped").await;
        assert_eq!((*panics.borrow(), supervisor.statuses()["task"].error_count), ("task", 1));
    }

    #[tokio::test]
    async fn shutdown_cancels_tasks_in_two_steps_and_lets_them_return() {
        let supervisor = Supervisor::default();
        let (guard, (sender, receiver)) = (supervisor.cancel_on_drop(), oneshot::channel::<()>());
        supervisor.spawn("lasting", pending::<()>());
        supervisor.spawn("returning", receiver);
        supervisor.spawn_while_serving("serving", pending::<()>());
        supervisor.begin_shutdown().await;
        let states = Vec::from_iter(supervisor.statuses().values().map(TaskStatus::state));
        assert_eq!(states, ["running", "running", "stopped"]);
        drop(sender);
        wait_for_state(&supervisor, "returning", "stopped").await;
        drop(guard);
        wait_for_state(&supervisor, "lasting", "stopped").await;
        assert_eq!(supervisor.first_failure(), None);
    }
}
