//! Floor 9: a whole cluster in one thread, with everything that can go wrong, from one seed.
//!
//! Nodes, stores, network, clocks and clients are stepped by one queue of things that happen, in the order of simulated time. Same plan, same seed: same run, down to the last byte ([`Report::trace`]). The stores come from
//! a [`Stores`]: maps in memory ([`MemoryStores`]), or real engines on simulated disks.
//!
//! A run has two parts. First everything breaks: messages are lost, doubled and late, links go one way or not at all, nodes are killed, lose power, stand still, have clocks that are an hour off, and come and go, while clients read and
//! write. Then the faults stop, and the cluster has to come to rest: no tablet moves, all replicas are equal, every deletion is forgotten, every write that was acknowledged is there. What clients saw on the way is checked against
//! what each level promises ([`check`]).
//!
//! [`MiniCluster`] is the same without chance, to be played with by hand.

mod ambush;
pub mod check;
mod clients;
mod damage;
mod faults;
mod history;
mod memory;
mod mini;
mod network;
mod rest;
mod run;
mod watch;

pub use faults::Fault;
pub use history::{Discipline, Operation, Outcome, WriteId};
pub use memory::MemoryStores;
pub use mini::{MiniCluster, Sent};
pub use network::Weather;
pub use run::{Plan, Report, run};

use crate::base::ids::NodeId;
use crate::store::Store;
use treering_random::Random;

/// The disks of a simulated cluster.
pub trait Stores {
    /// What a process finds that begins on this node.
    fn open(&mut self, node: NodeId) -> Box<dyn Store>;

    /// The process has ended; with the power what was not synced goes too, or some of it, as `chance` will have it.
    fn crash(&mut self, node: NodeId, loses_power: bool, chance: u64);
}

/// The simulator's random number generator.
///
/// It reduces [`Random`]'s output to a range by modulo, unlike [`Random::below`]. The recorded
/// seeds of past failures depend on that.
#[derive(Clone, Debug)]
pub struct Chance(Random);

impl Chance {
    /// Creates a generator. Equal seeds give equal output.
    pub fn new(seed: u64) -> Chance {
        Chance(Random::new(seed))
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below `bound`; 0 if that is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64().checked_rem(bound).unwrap_or(0)
    }

    /// True in so many of a thousand cases.
    pub fn in_thousand(&mut self, cases: u64) -> bool {
        self.below(1000) < cases
    }

    /// One of a list.
    pub fn pick<'a, T>(&mut self, list: &'a [T]) -> Option<&'a T> {
        list.get(self.below(list.len() as u64) as usize)
    }
}
