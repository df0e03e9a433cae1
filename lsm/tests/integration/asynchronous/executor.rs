//! The executors that the tests run on.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Wake, Waker};
use tokio::runtime::Builder;

pub(super) type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

thread_local! {
    static IS_IN_TASK: Cell<bool> = const { Cell::new(false) };
}

/// Returns true while an executor polls a task on this thread.
pub(super) fn is_in_task() -> bool {
    IS_IN_TASK.get()
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Executor {
    TokioCurrentThread,
    TokioMultiThread,
    /// Polls on the calling thread, and has nothing but wakers.
    HandWritten,
}

pub(super) const EXECUTORS: [Executor; 3] =
    [Executor::TokioCurrentThread, Executor::TokioMultiThread, Executor::HandWritten];

impl Executor {
    /// Runs the tasks concurrently until all have finished.
    pub(super) fn run_all(self, tasks: impl IntoIterator<Item = Task>) {
        let tasks = tasks.into_iter().map(mark_polls);
        let runtime = match self {
            Executor::TokioCurrentThread => Builder::new_current_thread().build(),
            Executor::TokioMultiThread => Builder::new_multi_thread().worker_threads(4).build(),
            Executor::HandWritten => return run_by_hand(tasks.map(Some).collect()),
        };
        let runtime = runtime.unwrap();
        let handles: Vec<_> = tasks.map(|task| runtime.spawn(task)).collect();
        handles.into_iter().for_each(|handle| runtime.block_on(handle).unwrap());
    }

    /// Runs one task and returns its output.
    pub(super) fn run<T: Send + 'static>(
        self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let (sender, receiver) = channel();
        self.run_all([Box::pin(async move { sender.send(future.await).unwrap() }) as Task]);
        receiver.recv().unwrap()
    }
}

fn mark_polls(mut task: Task) -> Task {
    Box::pin(poll_fn(move |context| {
        IS_IN_TASK.set(true);
        let poll = task.as_mut().poll(context);
        IS_IN_TASK.set(false);
        poll
    }))
}

struct TaskWaker(usize, Sender<usize>);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        // A wakeup can arrive after the executor has finished.
        let _ = self.1.send(self.0);
    }
}

fn run_by_hand(mut tasks: Vec<Option<Task>>) {
    let (sender, woken) = channel();
    (0..tasks.len()).for_each(|index| sender.send(index).unwrap());
    let mut remaining_count = tasks.len();
    while remaining_count > 0 {
        let index = woken.recv().unwrap();
        let waker = Waker::from(Arc::new(TaskWaker(index, sender.clone())));
        let is_finished =
            |task: &mut Task| task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
        remaining_count -= usize::from(tasks[index].take_if(is_finished).is_some());
    }
}
