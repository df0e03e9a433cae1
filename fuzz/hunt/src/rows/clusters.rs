//! Suite 14: deterministic cluster simulation on the real storage engine.
//!
//! Each case runs a cluster of 3 to 7 nodes in one thread. Every node has a database on a simulated
//! disk. While clients read and write, the seed drives network faults, clock skew, crashes with
//! torn writes, data corruption and membership changes. The faults then stop, and the cluster must
//! converge. `treering_replication::sim` documents the checks.

use crate::drive::{Case, Failure, Row, Tally};
use crate::world::{DIRECTORY, tiny_options};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{Db, Environment, Options};
use treering_replication::base::ids::NodeId;
use treering_replication::sim::{Chance, Discipline, Plan, Stores, run as run_plan};
use treering_replication::store::{Call, LsmStore, Reply, Store, StoreError};

pub(super) const ROW: Row = Row {
    number: 14,
    name: "clusters",
    promise: "Node, disk, clock and network faults never lose an acknowledged write, resurrect deleted data or invent a value, and the cluster converges after they stop",
    unit: "clusters",
    ci_cases: 300,
    nightly: 20_000,
    parallel: true,
    run,
};

fn run(seed: u64, tally: &mut Tally) -> Result<Case, Failure> {
    let plan = Plan::of(seed);
    let report = run_plan(&plan, &mut Engines::new(seed)).map_err(|what| {
        // Rerun the case with tracing enabled for the key that the failure names.
        let plan = Plan { watch: Discipline::key_of(&what), ..plan.clone() };
        let told = run_plan(&plan, &mut Engines::new(seed)).err();
        format!("{}\n{plan:?}", told.unwrap_or(what))
    })?;
    tally.checked(1);
    tally.note("operations", report.operations);
    tally.note("operations done", report.done);
    tally.note("messages", report.messages);
    tally.note("message bytes", report.message_bytes);
    tally.note_max("max_ms_to_rest", report.rest_us / 1000);
    for (fault, count) in &report.fired {
        tally.fired(fault, *count);
    }
    // Skip point-in-time gauges, because only counters can be summed across cases.
    let counted = |name: &&str| !name.ends_with("in work") && !name.starts_with("oldest");
    for (name, count) in report.gauges.iter().filter(|(name, _)| counted(name)) {
        tally.note(name, *count);
    }
    Ok(Case::Done)
}

/// The simulated disk of each node. A disk outlives the crashes of its node.
struct Engines {
    seed: u64,
    disks: BTreeMap<NodeId, SimDisk>,
}

/// A store that runs one step of background work after each call.
struct Engine(LsmStore);

fn options() -> Options {
    let mut options = tiny_options();
    // Leave room for the keyspaces of all replicated tables.
    options.memory_limit = 8 << 20;
    options
}

impl Engines {
    fn new(seed: u64) -> Engines {
        Engines { seed, disks: BTreeMap::new() }
    }
}

impl Stores for Engines {
    fn open(&mut self, node: NodeId) -> Box<dyn Store> {
        let seed = self.seed ^ node.0;
        let disk = self.disks.entry(node).or_insert_with(|| SimDisk::new(seed));
        let environment = Environment::manual(Arc::new(disk.clone()));
        let db = Db::open_in(environment, Path::new(DIRECTORY), options());
        let db = db.expect("the database must open after any simulated crash");
        Box::new(Engine(LsmStore::new(db, options().default_keyspace)))
    }

    fn crash(&mut self, node: NodeId, loses_power: bool, seed: u64) {
        let Some(disk) = self.disks.get_mut(&node) else { return };
        let mut random = Chance::new(seed);
        let model = *random.pick(&LossModel::ALL).expect("`LossModel::ALL` is not empty");
        *disk = match loses_power {
            true => disk.after_power_cut(random.next_u64(), model),
            false => disk.after_kill(),
        };
    }
}

impl Store for Engine {
    fn carry_out(&self, call: &Call) -> Result<Reply, StoreError> {
        let reply = self.0.carry_out(call);
        let _what_it_finds_is_told_to_the_next_write = self.0.db().step();
        reply
    }
}
