//! Suites 14, 18, 19 and 21: deterministic cluster simulation on the real storage engine.
//!
//! Each case runs a cluster of 3 to 8 nodes in one thread. Every node has a database on a simulated
//! disk. While clients read and write, the seed drives network faults, clock skew, crashes with
//! torn writes, data corruption and membership changes. In most cases the tablets split too. The
//! faults then stop, and the cluster must converge. Suite 18 adds sloppy quorums, and suite 19 runs
//! the Raft engine. Suite 21 adds automatic rebuilds to all of them. The last three use in-memory
//! stores for most seeds.
//! `treering_replication::sim` documents the checks.

use crate::runner::{CaseStatus, Counters, Suite, TestFailure};
use crate::workload::{DIRECTORY, tiny_options};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{Db, Environment, Options};
use treering_replication::base::ids::NodeId;
use treering_replication::sim::{
    Fault, MemoryStores, NodeStores, Plan, Report, SimRandom, WorkloadKind, simulate,
    simulate_raft, simulate_raft_recovery, simulate_rebuilds, simulate_sloppy,
};
use treering_replication::storage::{LsmStore, Store, StoreError, StoreRequest, StoreResponse};

pub(super) const SUITE: Suite = Suite {
    number: 14,
    name: "clusters",
    guarantee: "Node, disk, clock and network faults never lose an acknowledged write, resurrect \
        deleted data or invent a value, and the cluster converges after they stop",
    unit: "clusters",
    ci_cases: 100,
    nightly_units: 20_000,
    required_counters: SPLIT_COUNTERS,
    parallel: true,
    run: |seed, counters| {
        run_case(
            Plan::from_seed(seed),
            |plan| simulate(plan, &mut ClusterDisks::new(seed)),
            counters,
        )
    },
};

pub(super) const SLOPPY_SUITE: Suite = Suite {
    number: 18,
    name: "sloppy-clusters",
    guarantee: "With sloppy quorums and outages of all replicas, the same faults never lose an \
        acknowledged write, and strict quorums keep their guarantees. Only a retry past the limit \
        on deduplication can resurrect deleted data",
    unit: "clusters",
    ci_cases: 40,
    nightly_units: 10_000,
    required_counters: &["clusters that split", "split with held records"],
    parallel: true,
    run: |seed, counters| {
        // These runs are long, and in-memory stores are several times faster.
        let run_plan = |plan: &Plan| match seed % 10 {
            0 => simulate_sloppy(plan, &mut ClusterDisks::new(seed)),
            _ => simulate_sloppy(plan, &mut MemoryStores::default()),
        };
        run_case(Plan::sloppy_from_seed(seed), run_plan, counters)
    },
};

pub(super) const RAFT_SUITE: Suite = Suite {
    number: 19,
    name: "raft-clusters",
    guarantee: "Under the same faults, transactions across Raft keyspaces are strictly \
        serializable, retries apply once, sessions, watches and change streams miss nothing, and \
        replicas converge",
    unit: "clusters",
    ci_cases: 100,
    nightly_units: 10_000,
    required_counters: RAFT_COUNTERS,
    parallel: true,
    run: |seed, counters| {
        let (mut plan, recovers) = (Plan::raft_from_seed(seed), seed.is_multiple_of(11));
        if recovers {
            // A corrupt replica could become the only one.
            plan.faults.retain(|fault| *fault != Fault::Damage);
            plan.faults.extend(vec![Fault::Replace; 1 + plan.faults.len() / 2]);
        }
        let simulate = if recovers { simulate_raft_recovery } else { simulate_raft };
        let run_plan = |plan: &Plan| match seed % 19 {
            0 => simulate(plan, &mut ClusterDisks::new(seed)),
            _ => simulate(plan, &mut MemoryStores::default()),
        };
        run_case(plan, run_plan, counters)
    },
};

pub(super) const REBUILD_SUITE: Suite = Suite {
    number: 21,
    name: "rebuilding-clusters",
    guarantee: "While the replicas of nodes that are down or cut off are rebuilt automatically, \
        and when they return, both engines keep their guarantees and the cluster converges",
    unit: "clusters",
    ci_cases: 28,
    nightly_units: 10_000,
    required_counters: &[
        "rebuild started",
        "rebuild finished",
        "node readmitted",
        "clusters that split",
    ],
    parallel: true,
    run: |seed, counters| {
        let run_plan = |plan: &Plan| match seed % 19 {
            0 => simulate_rebuilds(plan, &mut ClusterDisks::new(seed)),
            _ => simulate_rebuilds(plan, &mut MemoryStores::default()),
        };
        run_case(Plan::rebuilds_from_seed(seed), run_plan, counters)
    },
};

#[rustfmt::skip]
const SPLIT_COUNTERS: &[&str] = &[
    "clusters that split", "tablets refined", "split requested during a move", "split with a move",
    "split with a cut link", "split with a slow link", "split with a node down",
    "split with a paused node", "split with a wrong clock", "split with a full disk",
    "split with a slow disk", "split with a corrupt record", "restart after a split", "reshardings",
    "split with a rebuild",
];

#[rustfmt::skip]
const RAFT_COUNTERS: &[&str] = &[
    "raft elections", "raft snapshots", "raft truncations", "raft retries deduplicated",
    "raft membership changes", "raft keys expired",
    "committed writes", "session reads", "watched changes", "watch gaps", "raft recoveries",
    // Transactions across partitions, and change streams.
    "writes across partitions", "writes across keyspaces", "reads across partitions", "conflicts",
    "unavailable participants", "raft lock waits", "inquiries", "wounds", "range conditions",
    "touches", "puts keeping a ttl", "streamed changes", "streamed scan entries",
    "streamed old values", "stream consistent points", "stream gaps", "stream replicas compared",
    // Splits.
    "clusters that split", "clusters that moved during a split", "split requested during a move",
    "raft splits", "raft forced splits", "raft tails", "raft transactions withdrawn",
    "streams divided", "node away during a split", "group hit at its end",
    "message between shards lost", "partition during a split", "one way during a split",
    "slow link during a split", "echo during a split", "kill during a split",
    "power loss during a split", "pause during a split", "clock jump during a split",
    "join during a split", "leave during a split", "replace during a split",
    "reweigh during a split", "damage during a split", "full disk during a split",
    "slow disk during a split",
    // Faults.
    "partition", "one way", "slow link", "echo", "kill", "power loss", "pause", "clock jump",
    "join", "leave", "replace", "reweigh", "damage", "full disk", "slow disk", "factor change",
    "lost response", "leader killed", "leader deposed", "power loss of all replicas",
    "partition after switch", "vote delayed", "commit lost", "coordinator killed",
    "participant killed", "prepare duplicated", "vote sent to a deposed leader",
    "stream turned off", "raft extended late",
];

fn run_case(
    plan: Plan,
    run_plan: impl Fn(&Plan) -> Result<Report, String>,
    counters: &mut Counters,
) -> Result<CaseStatus, TestFailure> {
    let report = run_plan(&plan).map_err(|failure| {
        // Rerun the case with tracing enabled for the key that the failure names.
        let plan = Plan { watch: WorkloadKind::key_of(&failure), ..plan.clone() };
        let traced_failure = run_plan(&plan).err();
        format!("{}\n{plan:?}", traced_failure.unwrap_or(failure))
    })?;
    counters.record_checked(1);
    counters.record("operations", report.operations);
    counters.record("operations done", report.done);
    counters.record("messages", report.messages);
    counters.record("message bytes", report.message_bytes);
    // The time that the cluster took to converge after the faults stopped.
    counters.record_max("max_ms_to_rest", report.rest_us / 1000);
    for (fault, count) in &report.fired {
        counters.record_fault(fault, *count);
    }
    // Skip point-in-time gauges (requests in flight and the age of the oldest item), because only
    // counters can be summed across cases.
    let is_counter = |name: &&str| {
        !name.ends_with("in work")
            && !name.ends_with("held as substitute")
            && !name.starts_with("oldest")
            && !["raft leaders", "raft replicas", "raft intents", "raft change bytes"]
                .contains(name)
            && !["raft unsplit", "raft layers"].contains(name)
    };
    for (name, count) in report.gauges.iter().filter(|(name, _)| is_counter(name)) {
        counters.record(name, *count);
    }
    Ok(CaseStatus::Passed)
}

/// The simulated disk of each node. A disk outlives the crashes of its node.
struct ClusterDisks {
    seed: u64,
    disks: BTreeMap<NodeId, SimDisk>,
}

/// A store that runs one step of background work after each request.
struct SteppingStore(LsmStore);

fn options() -> Options {
    let mut options = tiny_options();
    // Leave room for the keyspaces of all replicated tables.
    options.memory_limit = 8 << 20;
    options
}

impl ClusterDisks {
    fn new(seed: u64) -> ClusterDisks {
        ClusterDisks { seed, disks: BTreeMap::new() }
    }
}

impl NodeStores for ClusterDisks {
    fn open_store(&mut self, node: NodeId) -> Box<dyn Store> {
        let seed = self.seed ^ node.0;
        let disk = self.disks.entry(node).or_insert_with(|| SimDisk::new(seed));
        let environment = Environment::manual(Arc::new(disk.clone()));
        let db = Db::open_in(environment, Path::new(DIRECTORY), options());
        let db = db.expect("the database must open after any simulated crash");
        Box::new(SteppingStore(LsmStore::new(db, options().default_keyspace)))
    }

    fn crash_node(&mut self, node: NodeId, loses_power: bool, seed: u64) {
        let Some(disk) = self.disks.get_mut(&node) else { return };
        let mut random = SimRandom::new(seed);
        let model = *random.pick(&LossModel::ALL).expect("`LossModel::ALL` is not empty");
        *disk = match loses_power {
            true => disk.after_power_cut(random.next_u64(), model),
            false => disk.after_kill(),
        };
    }
}

impl Store for SteppingStore {
    fn execute(&self, request: &StoreRequest) -> Result<StoreResponse, StoreError> {
        let response = self.0.execute(request);
        // The next write reports any error of the background work.
        let _step_result = self.0.db().step();
        response
    }
}
