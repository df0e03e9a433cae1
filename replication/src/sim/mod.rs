//! A deterministic simulator that runs a whole cluster, with fault injection, in one thread.
//!
//! One event queue, ordered by simulated time, drives the nodes, stores, network, clocks and
//! clients. The same [`Plan`] always produces the same run, byte for byte ([`Report::trace`]). A
//! [`NodeStores`] implementation provides the storage: in-memory maps ([`MemoryStores`]), or real
//! storage engines on simulated disks.
//!
//! A run has two phases:
//!
//! 1. **Fault phase.** Clients read and write while messages are lost, duplicated and delayed, and
//!    links fail in one or both directions. Nodes crash, lose power, pause, join and leave, and
//!    their clocks jump by up to 1 hour. In most runs, the tablets split meanwhile.
//! 2. **Convergence phase.** The faults stop, and the cluster must converge: no tablet is moving,
//!    all replicas are equal, all tombstones are purged, and no acknowledged write is lost.
//!
//! The engines have the server's options. Some seeds only scale their size limits, so that small
//! workloads reach them.
//!
//! The [`check`](mod@check) module then verifies the client history against the guarantees of each
//! consistency level.
//!
//! [`simulate_raft`] injects the same faults into `raft` keyspaces, with their own clients and
//! checks. [`simulate_rebuilds`] adds long outages and automatic rebuilds to either kind of run.
//!
//! In the runs of [`Plan::upgrade_seed`], the nodes also start on an earlier release. They are
//! upgraded and rolled back during the faults, and the upgrade is finalized.
//!
//! For scripted tests without randomness, use [`TestCluster`].

mod binaries;
mod bulk;
pub mod check;
mod clients;
mod convergence;
mod corruption;
mod coverage;
mod digests;
mod duplicates;
mod faults;
mod heads;
mod healing;
mod history;
mod key_log;
mod memory;
mod network;
mod plan;
mod process;
mod quorum_run;
mod raft;
mod releases;
mod run;
mod sloppy;
mod splits;
mod targeted_faults;
mod test_cluster;
mod upgrades;

pub use faults::Fault;
pub use healing::simulate_rebuilds;
pub use history::{Operation, Outcome, WorkloadKind, WriteId};
pub use memory::MemoryStores;
pub use network::NetworkConditions;
pub use plan::{Plan, Report};
pub use quorum_run::{simulate, simulate_sloppy};
pub use raft::{simulate_raft, simulate_raft_recovery};
pub use test_cluster::{ScriptedCluster, Sent, StoreInterface, TestCluster};

use crate::base::ids::NodeId;
use crate::storage::Store;
use treering_random::Random;

#[doc(hidden)]
pub use crate::compat::sim::*;

/// The storage of all nodes in a simulated cluster. It outlives the nodes' processes.
pub trait NodeStores {
    /// Opens the store of `node` for a newly started process.
    fn open_store(&mut self, node: NodeId) -> Box<dyn Store>;

    /// Simulates a crash of the process on `node`. If `loses_power` is set, unsynced writes may be
    /// lost, and `seed` determines which.
    fn crash_node(&mut self, node: NodeId, loses_power: bool, seed: u64);
}

/// The simulator's random number generator.
///
/// It reduces [`Random`]'s output to a range by modulo, unlike [`Random::below`]. The recorded
/// seeds of past failures depend on that.
#[derive(Clone, Debug)]
pub struct SimRandom(Random);

impl SimRandom {
    /// Creates a generator. Equal seeds give equal output.
    pub fn new(seed: u64) -> SimRandom {
        SimRandom(Random::new(seed))
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64().checked_rem(bound).unwrap_or(0)
    }

    /// Returns true with probability `cases / 1000`.
    pub fn per_mille(&mut self, cases: u64) -> bool {
        self.below(1000) < cases
    }

    /// Returns a random element of `list`, or `None` if it is empty.
    pub fn pick<'a, T>(&mut self, list: &'a [T]) -> Option<&'a T> {
        list.get(self.below(list.len() as u64) as usize)
    }
}
