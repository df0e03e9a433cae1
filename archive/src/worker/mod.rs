//! The uploads that every node performs. A worker keeps no state between its tasks, so any node can
//! repeat the task of one that has failed.

mod digests;
mod job;
mod log;
mod slice;
pub(crate) mod task;
mod throttle;

use crate::base::error::{ErrorKind, Result};
use crate::cluster::Host;
use crate::cluster::access::OpenTarget;
use crate::repository::to_json;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use job::{Job, Limits};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use task::{Destination, LANE_COUNT, Task};
use tokio::sync::Semaphore;

/// Each task holds a file with and without compression, a page, and fingerprints.
const FILES_PER_TASK: usize = 3;
const FULL_FILE_BYTES: usize = 8 << 20;

/// Executes the tasks of the coordinator on one node.
pub struct Worker {
    host: Arc<dyn Host>,
    target: OpenTarget,
    limits: Limits,
    /// A base never takes the place of a log.
    log_lanes: Semaphore,
    slice_lanes: Semaphore,
}

impl Worker {
    /// Creates a worker whose buffers take about `memory_bytes`, and at most 96 MiB.
    pub fn new(host: Arc<dyn Host>, memory_bytes: usize) -> Worker {
        let file_bytes = (memory_bytes / (2 * LANE_COUNT * FILES_PER_TASK)).min(FULL_FILE_BYTES);
        let limits = Limits { file_bytes, ..Limits::default() };
        let [log_lanes, slice_lanes] = [LANE_COUNT; 2].map(Semaphore::new);
        Worker { host, target: OpenTarget::default(), limits, log_lanes, slice_lanes }
    }

    /// Returns the size of all files that it has uploaded.
    pub fn uploaded_bytes(&self) -> u64 {
        self.limits.uploaded_bytes.load(Relaxed)
    }

    /// Executes the task of a [`Host::call`], and returns the reply. It compresses and encrypts on
    /// the calling thread.
    pub fn execute<'a>(&'a self, task: &'a [u8]) -> BoxFuture<'a, Bytes> {
        // Boxed, so that the future is compiled with the optimization level of this crate.
        Box::pin(self.execute_encoded(task))
    }

    async fn execute_encoded(&self, task: &[u8]) -> Bytes {
        self.run(task).await.unwrap_or_else(|error| to_json(&Result::<()>::Err(error))).into()
    }

    async fn run(&self, task: &[u8]) -> Result<Vec<u8>> {
        let task = serde_json::from_slice(task);
        Ok(match task.map_err(|error| ErrorKind::Invalid.with_message(error))? {
            Task::Check(destination) => {
                self.target.close();
                to_json(&self.job(destination)?.check().await)
            }
            Task::Digests { keyspace, first, last } => {
                to_json(&self.host.digests(keyspace, first, last).await)
            }
            Task::Log { destination, keyspace, ranges } => {
                let _lane = self.log_lanes.acquire().await;
                to_json(&log::upload(&self.job(destination)?, keyspace, &ranges, None).await)
            }
            Task::ShiftedLog { destination, keyspace, ranges, shift } => {
                let _lane = self.log_lanes.acquire().await;
                to_json(&log::upload(&self.job(destination)?, keyspace, &ranges, Some(shift)).await)
            }
            Task::Slice { destination, keyspace, has_digests, previous } => {
                let _lane = self.slice_lanes.acquire().await;
                let job = self.job(destination)?;
                to_json(&slice::upload(&job, keyspace, has_digests, previous).await)
            }
        })
    }

    fn job(&self, destination: Destination) -> Result<Job<'_>> {
        let repository = self.target.get(&*self.host, &destination.target)?;
        Ok(Job { host: &*self.host, repository, destination, limits: &self.limits })
    }
}
