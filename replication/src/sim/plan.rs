//! The input and the output of a run.

use super::{Fault, NetworkConditions, SimRandom, WorkloadKind};
use std::collections::BTreeMap;

/// The parameters of one simulation run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Plan {
    /// The seed for all random choices.
    pub seed: u64,
    /// The initial number of nodes, 3 to 8.
    pub nodes: u64,
    /// The number of datacenters, 1 or 2. With 2, each tablet has replicas in both.
    pub datacenters: usize,
    /// The number of clients.
    pub clients: usize,
    /// The duration of the fault phase, in simulated microseconds.
    pub chaos_us: u64,
    /// The kinds of faults to inject, in addition to message faults.
    pub faults: Vec<Fault>,
    /// The rates of message faults.
    pub weather: NetworkConditions,
    /// The maximum pause between a client's operations, in microseconds.
    pub pause_us: u64,
    /// The approximate maximum duration of a fault, in microseconds.
    pub fault_us: u64,
    /// The keyspaces' retry window. It is much shorter than in production, so that tombstones are
    /// purged during the fault phase.
    pub retry_ms: u32,
    /// The rate of targeted faults per 1000 responses. Such a fault immediately removes a copy that
    /// the response may have relied on. 0 disables targeted faults after responses.
    pub ambushes: u64,
    /// A key to trace. If the run fails, the error includes a log of the events for this key.
    pub watch: Option<(WorkloadKind, u64)>,
}

impl Plan {
    /// Generates a random plan from `seed`, with a random set of fault kinds and message fault
    /// rates.
    pub fn from_seed(seed: u64) -> Plan {
        let mut random = SimRandom::new(seed);
        let datacenters = 1 + usize::from(random.per_mille(150));
        let nodes = 3 * datacenters as u64 + random.below(if datacenters > 1 { 3 } else { 4 });
        let clients = 3 + random.below(5) as usize;
        let fault_phase_us = 5_000_000 + random.below(10_000_000);
        let mut faults = Fault::ALL.to_vec();
        let uses_subset = random.per_mille(700);
        faults.retain(|_| !uses_subset || random.per_mille(350));
        let mut random_rate = |max| if random.per_mille(500) { random.below(max) } else { 0 };
        let conditions = NetworkConditions {
            lost: random_rate(300),
            doubled: random_rate(100),
            late: random_rate(100),
        };
        // Choose between high and low contention per key.
        let pause_us = if random.per_mille(300) { 10_000 } else { 150_000 };
        let fault_phase_us = if pause_us < 100_000 { fault_phase_us / 3 } else { fault_phase_us };
        let fault_us = if random.per_mille(500) { 8_000_000 } else { 2_500_000 };
        let retry_ms = 1500 + random.below(2500) as u32;
        let targeted_fault_rate = if random.per_mille(600) { 10 + random.below(50) } else { 0 };
        Plan {
            seed,
            nodes,
            datacenters,
            clients,
            chaos_us: fault_phase_us,
            faults,
            weather: conditions,
            pause_us,
            fault_us,
            retry_ms,
            ambushes: targeted_fault_rate,
            watch: None,
        }
    }

    pub(super) fn loses_nodes(&self) -> bool {
        self.faults.contains(&Fault::Replace) || self.faults.contains(&Fault::Damage)
    }
}

/// The statistics of a run that passed all checks.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// The number of client operations.
    pub operations: u64,
    /// The number of operations that succeeded.
    pub done: u64,
    /// The number of messages sent.
    pub messages: u64,
    /// The total size of those messages.
    pub message_bytes: u64,
    /// The number of injected faults, by name.
    pub fired: BTreeMap<&'static str, u64>,
    /// The number of request errors, by variant name.
    pub refusals: BTreeMap<String, u64>,
    /// The replication engines' gauges and counters, summed over all nodes.
    pub gauges: BTreeMap<&'static str, u64>,
    /// The time from the end of the fault phase to convergence, in simulated microseconds.
    pub rest_us: u64,
    /// A hash of all node outputs in order, for checking determinism.
    pub trace: u64,
}
