//! Connects the crate `treering-archive` to this node. It runs on a thread of its own, because it
//! compresses, encrypts and waits for the target.
//!
//! | module | purpose |
//! | --- | --- |
//! | `targets` | Opens a target with this node's credentials and key. |
//! | `reads` | Reads entries and changes, through the in-flight window. |
//! | `digests` | Reads the Merkle leaves of the local replica. |
//! | `calls` | Passes tasks to the worker of this node or of another. |
//! | `host` | Combines these with the metadata. |

mod calls;
mod digests;
mod host;
mod reads;
mod targets;

pub(super) use targets::Targets;

use crate::service::AdminService;
use calls::Calls;
use host::NodeHost;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{LocalSet, spawn_local};
use treering_archive::cluster::Host;
use treering_archive::{Worker, coordinate};
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::base::supervisor::{Supervisor, report_panic};
use treering_meta::Meta;

const TERM_POLL_INTERVAL: Duration = Duration::from_millis(250);
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// A file system that hangs can block the thread indefinitely.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The archive's thread, which exits when this is dropped.
pub(super) struct Archiver {
    pub(super) host: Arc<dyn Host>,
    pub(super) runtime: Handle,
    pub(super) worker: Arc<Worker>,
    pub(super) calls: Arc<Calls>,
    stop: oneshot::Sender<Infallible>,
    exited: oneshot::Receiver<Infallible>,
}

impl Archiver {
    /// Spawns the thread. It neither uploads nor coordinates until [`Archiver::start`].
    pub(super) fn spawn(
        supervisor: &Supervisor,
        admin: &AdminService,
        targets: Targets,
    ) -> std::io::Result<Archiver> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let calls = Arc::new(Calls::new(admin.clone(), handle.clone()));
        let host: Arc<dyn Host> = Arc::new(NodeHost::new(admin, Arc::clone(&calls), targets));
        let memory_bytes = admin.driver.admission().plan.archive_bytes;
        let worker = Arc::new(Worker::new(Arc::clone(&host), memory_bytes));
        let ((stop, stopped), (exit, exited)) = (oneshot::channel(), oneshot::channel());
        let (meta, own_host, own_calls) =
            (admin.meta.clone(), Arc::clone(&host), Arc::clone(&calls));
        supervisor.spawn_thread("archive", move || {
            LocalSet::new().block_on(&runtime, async {
                tokio::select! {
                    _ = stopped => {}
                    () = run_coordinators(meta, own_host, own_calls) => {}
                }
            });
            runtime.shutdown_background();
            drop(exit);
        })?;
        Ok(Archiver { host, runtime: handle, worker, calls, stop, exited })
    }

    /// Starts to work. The node must be ready.
    pub(super) fn start(&self) {
        self.calls.set_worker(&self.worker);
    }

    /// Cancels all work, which other nodes or the next run repeat.
    pub(super) async fn stop(self) {
        drop(self.stop);
        if tokio::time::timeout(EXIT_TIMEOUT, self.exited).await.is_err() {
            tracing::warn!("the archive's thread is blocked; shutting down without it");
        }
    }
}

/// Runs a coordinator in each term that this node leads, and replaces one that panics.
async fn run_coordinators(meta: Meta, host: Arc<dyn Host>, calls: Arc<Calls>) {
    // A cluster without an archive polls nothing. An error means that the metadata log has ended.
    while meta.watch_archive().wait_for(|record| record.revision > 0).await.is_ok() {
        let Some(term) = meta.leading_term().filter(|_| calls.ready_worker().is_some()) else {
            tokio::time::sleep(TERM_POLL_INTERVAL).await;
            continue;
        };
        let (meta, host) = (meta.clone(), Arc::clone(&host));
        let coordinator = spawn_local(async move {
            tokio::select! {
                never = coordinate(&*host) => match never {},
                () = poll_until(TERM_POLL_INTERVAL, || meta.leading_term() != Some(term)) => {}
            }
        });
        if let Err(error) = coordinator.await {
            tracing::error!(%error, "the archive's coordinator has failed, and restarts");
            report_panic(error);
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }
    // The task `metadata-raft` reports the failure, and the shutdown then stops this thread.
    std::future::pending().await
}
