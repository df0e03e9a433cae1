//! Runs the replication state machine, a [`Node`](treering_replication::node::Node), against real
//! storage, network and clocks.
//!
//! The state machine does no I/O. The driver feeds it inputs, and performs the outputs that it
//! returns: requests to the local store, messages to peers, responses to clients and proposals to
//! the metadata (Raft) log.
//!
//! The state machine is divided into shards by tablet, and each shard has a combining lock. A
//! thread adds its input to the shard's inbox and tries to take the lock. If it succeeds, it
//! processes the inbox, including the inputs of other threads. If it fails, it returns at once,
//! because the lock holder rechecks the inbox after unlocking. A thread that has processed its
//! quota hands the remainder to the shard's worker thread. Submitting an input therefore never
//! blocks on the state machine, and a cached read completes on the thread that received it. A
//! switch to another thread would cost 2 to 9 times as much as the read itself.
//!
//! Connection threads do not wait for the disk:
//!
//! - Uncached blocks are read through the storage engine's asynchronous I/O, and the result arrives
//!   as a later input.
//! - Scans run on a pool of threads, unless they are small and find everything in memory.
//! - Synced writes are applied immediately, and one thread syncs the WAL for all of them.
//! - While the storage engine throttles writes, only the worker threads run the state machine.
//!   Writes cannot be deferred instead, because a message that follows a write must not be sent
//!   before that write is applied.
//!
//! When an inbox is full, requests are rejected immediately with a retry delay.
//!
//! A read that the local replica can serve from memory on its own bypasses the state machine; see
//! [`Driver::read_directly`].

mod admitted;
mod alarm;
mod blocking_pool;
mod callbacks;
mod cluster_time;
mod combining_lock;
mod corruption;
mod direct;
mod dispatcher;
mod inspect;
mod job;
mod load;
mod published;
mod requests;
mod results;
mod runner;
mod shard;
mod start;
mod sync;
mod sync_queue;

pub(crate) use callbacks::{ResponseSink, SinkResponse};
pub use direct::{DIRECT_BYTES_MAX, Get};
pub(crate) use requests::{DeferredProcessing, RETRY_AFTER_MS};
pub use runner::Driver;

#[doc(hidden)]
pub use crate::compat::driver::*;
