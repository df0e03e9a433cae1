//! Divides the state machine into shards, and starts the threads and tasks that serve them.

use super::combining_lock::CombiningLock;
use super::job::Job;
use super::load::LoadMeter;
use super::results::ResultSink;
use super::runner::Driver;
use super::shard::{ShardRunner, ShardState};
use super::{blocking_pool, corruption, sync, sync_queue};
use crate::admission::{Admission, MemoryPlan};
use crate::base::clock::Clock;
use crate::base::supervisor::Supervisor;
use crate::net::links::{Links, Transport};
use std::sync::{Arc, Weak, mpsc};
use tokio::runtime::Handle;
use treering_replication::cluster::Command;
use treering_replication::node::{Input, Node};
use treering_replication::storage::LsmStore;

/// Capacity of the queue of proposals for the metadata log. Further proposals are dropped, and the
/// state machine repeats them.
const PROPOSAL_COUNT_MAX: usize = 4096;

/// A running driver, and the commands that its state machine proposes for the metadata log.
type Started = std::io::Result<(Arc<Driver>, tokio::sync::mpsc::Receiver<Command>)>;

impl Driver {
    /// Starts the driver and its background threads, without dividing the node into shards. Must be
    /// called inside a Tokio runtime.
    ///
    /// The returned receiver yields the commands that the state machine proposes for the metadata
    /// log.
    pub fn start(node: Node, store: Arc<LsmStore>, links: Arc<Links>, clock: Clock) -> Started {
        Driver::start_sharded(node, store, links, clock, &[])
    }

    /// Like [`Driver::start`], with one tablet shard for each of `runtimes`, up to
    /// [`SHARD_COUNT_MAX`](treering_replication::protocol::SHARD_COUNT_MAX). A shard's runtime runs
    /// its timers and its disk reads.
    pub fn start_sharded(
        node: Node,
        store: Arc<LsmStore>,
        transport: Arc<dyn Transport>,
        clock: Clock,
        runtimes: &[Handle],
    ) -> Started {
        let admission = Admission::new(MemoryPlan::default(), clock);
        Driver::start_with(node, store, transport, admission, runtimes, &Supervisor::default())
    }

    /// Like [`Driver::start_sharded`], within the limits of `admission`, and under `supervisor`.
    pub fn start_with(
        mut node: Node,
        store: Arc<LsmStore>,
        transport: Arc<dyn Transport>,
        admission: Arc<Admission>,
        runtimes: &[Handle],
        supervisor: &Supervisor,
    ) -> Started {
        node.limit_request_memory(admission.plan.replication_bytes);
        let (sync_queue, sync_receiver) = sync_queue::open();
        let scan_queue = blocking_pool::start(supervisor, "scan", &Handle::current())?;
        let bulk_load_queue = blocking_pool::start(supervisor, "bulk", &Handle::current())?;
        let (proposal_queue, proposal_receiver) = tokio::sync::mpsc::channel(PROPOSAL_COUNT_MAX);
        node.enable_resharding();
        let shards = node.into_shards(runtimes.len());
        let runtimes = [Handle::current()].into_iter().chain(runtimes.iter().cloned());
        let mut wakeups = Vec::new();
        let driver = Arc::new_cyclic(|weak_driver: &Weak<Driver>| {
            let results = ResultSink::new(Weak::<Driver>::clone(weak_driver));
            let runner = |(index, (shard, runtime))| {
                let (wake_worker, receiver) = mpsc::sync_channel(1);
                wakeups.push(receiver);
                let lock = CombiningLock::new(
                    ShardState::new(index, shard, admission.plan.link_bytes),
                    move || {
                        // If the channel is full, the pending wake-up covers this one too.
                        let _ = wake_worker.try_send(());
                    },
                );
                let results = results.for_shard(index);
                ShardRunner {
                    lock,
                    results,
                    runtime,
                    alarm: Arc::default(),
                    store_calls: Default::default(),
                }
            };
            Driver {
                shards: shards.into_iter().zip(runtimes).enumerate().map(runner).collect(),
                routes: Default::default(),
                load: LoadMeter::new(),
                cluster_time: Default::default(),
                store,
                transport,
                clock: admission.clock,
                admission,
                sync_queue,
                syncs: Default::default(),
                sync_durations: Default::default(),
                slow_step_us: Default::default(),
                scan_queue,
                bulk_load_queue,
                proposal_queue,
                received_bytes: Default::default(),
                throttle_lock: Default::default(),
                is_draining: Default::default(),
            }
        });
        for (index, wakeups) in wakeups.into_iter().enumerate() {
            driver.start_shard(index, wakeups, supervisor)?;
        }
        let (sync_driver, repair_driver) = (Arc::downgrade(&driver), Arc::downgrade(&driver));
        supervisor.spawn_thread("sync", move || sync::run(&sync_driver, &sync_receiver))?;
        supervisor.spawn_thread("repair", move || corruption::run(&repair_driver))?;
        Ok((driver, proposal_receiver))
    }

    /// Starts the worker thread of a shard's combining lock, and the task that fires its timers.
    fn start_shard(
        self: &Arc<Driver>,
        index: usize,
        wakeups: mpsc::Receiver<()>,
        supervisor: &Supervisor,
    ) -> std::io::Result<()> {
        let worker_driver = Arc::downgrade(self);
        supervisor.spawn_thread("worker", move || {
            while let Ok(()) = wakeups.recv() {
                let Some(driver) = worker_driver.upgrade() else { return };
                let lock = &driver.shards[index].lock;
                lock.process_all(|state, jobs| driver.process_jobs(state, jobs));
            }
        })?;
        let (timer_driver, clock) = (Arc::downgrade(self), self.clock);
        let alarm = Arc::clone(&self.shards[index].alarm);
        supervisor.spawn_on("timers", &self.shards[index].runtime, async move {
            while let Some(driver) = timer_driver.upgrade() {
                driver.submit(index, [Job::Input(Input::Time)]);
                drop(driver);
                alarm.wait(clock.elapsed()).await;
            }
        });
        Ok(())
    }
}
