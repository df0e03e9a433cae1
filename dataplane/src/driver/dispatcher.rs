//! Batches the requests of the tasks of one thread, and their responses.
//!
//! Each thread has a dispatcher task. It runs after the tasks that were ready before it, so their
//! requests form one burst. Responses pass through it too, because waking a task from another
//! thread costs a system call, and a batch then needs only one.

use super::runner::Driver;
use crate::base::deferred_wake::DeferrableWaker;
use crate::base::task;
use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::request::{Request, Response};

/// The queue has at most one of each for a request, so the limits on requests bound it.
enum Event {
    Queued(Arc<Driver>),
    Completed(oneshot::Sender<Response>, Response),
}

thread_local! {
    static DISPATCHER: RefCell<Option<mpsc::UnboundedSender<Event>>> = const { RefCell::new(None) };
}

impl Driver {
    /// Submits a request from a task. `observe` is called like the callback of
    /// [`Driver::enqueue`]. The receiver fails if the node shuts down first.
    pub(crate) fn dispatch(
        self: &Arc<Driver>,
        keyspace: KeyspaceId,
        request: Request,
        observe: impl FnOnce(&Response) + Send + 'static,
    ) -> oneshot::Receiver<Response> {
        let (sender, receiver) = oneshot::channel();
        DISPATCHER.with_borrow_mut(|dispatcher| {
            dispatcher.take_if(|it| it.is_closed());
            let events = dispatcher.get_or_insert_with(spawn);
            let completions = events.clone();
            // Sending fails only once the runtime, and thus the caller, is gone.
            let has_queued = self.enqueue(keyspace, request, move |response| {
                observe(&response);
                let _ = completions.send(Event::Completed(sender, response));
            });
            if has_queued {
                let _ = events.send(Event::Queued(Arc::clone(self)));
            }
        });
        receiver
    }
}

fn spawn() -> mpsc::UnboundedSender<Event> {
    let ((sender, mut events), waker) = (mpsc::unbounded_channel(), DeferrableWaker::new());
    task::spawn(async move {
        while let Some(event) = poll_fn(|it| events.poll_recv(&mut waker.wrap(it))).await {
            match event {
                Event::Queued(driver) => driver.process_inbox(),
                // Sending fails only if the result is no longer needed.
                Event::Completed(sender, response) => drop(sender.send(response)),
            }
        }
    });
    sender
}
