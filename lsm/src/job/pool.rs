//! Spawns and joins the background threads of a database.

use crate::base::error::{Error, Result};
use crate::base::sync::Mutex;
use crate::base::sync::thread::{self, Builder, JoinHandle};
use std::path::Path;

/// The scheduling priority of a background thread. The discriminant is its nice value.
///
/// A read or write that waits for a core behind a compaction can be delayed by milliseconds, so
/// background work runs at a lower priority. It cannot starve: when compaction falls behind, write
/// throttling slows the writers down, which frees the cores.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Priority {
    /// The priority of the caller's threads, for work that a caller is or will soon be waiting for.
    Normal = 0,
    /// For work that blocks writers only once all memtables are full, such as flushes.
    Low = 4,
    /// For work that no caller waits for, such as compactions.
    Lowest = 8,
}

impl Priority {
    /// Sets the priority of the calling thread. A failure is ignored, because it affects only the
    /// latency of other threads.
    fn set_for_current_thread(self) {
        if self == Priority::Normal || cfg!(any(loom, shuttle, miri)) {
            return;
        }
        // SAFETY: the call takes no pointers. On Linux, id 0 selects the calling thread, and nice
        // values are per thread.
        let _best_effort = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, self as i32) };
    }
}

/// The background threads of one database.
#[derive(Debug, Default)]
pub struct Pool {
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Pool {
    /// Spawns a thread called `name` that runs `body`.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the thread cannot be created.
    pub fn spawn(
        &self,
        name: &str,
        priority: Priority,
        body: impl FnOnce() + Send + 'static,
    ) -> Result<()> {
        let body = move || {
            priority.set_for_current_thread();
            body();
        };
        let builder = Builder::new().name(name.to_owned());
        #[cfg(not(any(loom, shuttle)))]
        let builder = builder.stack_size(crate::base::process::thread_stack_bytes());
        let thread =
            builder.spawn(body).map_err(|e| Error::io("spawn thread", Path::new(name), e))?;
        self.threads.lock().push(thread);
        Ok(())
    }

    /// Waits for all threads to exit. The caller must already have signalled them to stop.
    ///
    /// A thread's panic is not propagated, because its message has already been printed.
    pub fn join(&self) {
        let threads = std::mem::take(&mut *self.threads.lock());
        let current_id = thread::current().id();
        for thread in threads {
            // A pool thread may drop the last handle to the database, and it cannot join itself.
            if thread.thread().id() != current_id {
                let _ = thread.join();
            }
        }
    }
}
