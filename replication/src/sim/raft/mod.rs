//! Runs with a `raft` keyspace.
//!
//! The nodes, network and faults are those of the other runs. [`workload`] generates registers,
//! counters, transactions, transfers, scans, session reads and expiring keys, and 2 clients watch.
//! After the faults stop, the cluster must [converge](convergence) and accept writes, and the
//! history must pass the [`checks`].

mod checks;
mod clients;
mod convergence;
mod event;
mod faults;
mod history;
mod linearizability;
mod model;
mod plain;
mod workload;

pub(super) use event::RaftEvent;

use super::run::{CONVERGENCE_TIMEOUT_US, Protocol, Simulation};
use super::{Fault, NodeStores, Plan, Report, SimRandom};
use crate::base::ids::KeyspaceId;
use crate::base::token::Tablets;
use crate::cluster::{Command, RAFT, Settings};
use crate::node::builtin_engine;
use crate::placement::ReplicationFactor;
use crate::protocol::Engine;
use crate::raft::{Raft, RaftLimits};
use crate::request::{Request, Response};
use crate::version::Conflict;
use clients::Clients;
use faults::Faults;
use history::{Call, Partition};
use workload::{PARTITIONS, at_level_one, get_register, put_register, scan, span};

/// How often convergence is checked.
const POLL_US: u64 = 500_000;

impl Plan {
    /// Generates a random plan for [`simulate_raft`]. It lasts for several elections.
    pub fn raft_from_seed(seed: u64) -> Plan {
        let (plan, mut random) = (Plan::from_seed(seed), SimRandom::new(!seed));
        let is_busy = plan.pause_us < 100_000;
        Plan {
            nodes: plan.nodes.min(6),
            chaos_us: plan.chaos_us * 3 / 4 + 3_000_000,
            pause_us: if is_busy { 40_000 } else { 200_000 },
            fault_us: plan.fault_us / 2 + 1_000_000,
            retry_ms: 3000 + random.below(3000) as u32,
            ..plan
        }
    }
}

/// Like [`simulate`](super::simulate), with one `raft` keyspace. See [`Plan::raft_from_seed`].
///
/// The faults also change the replication factor. They never remove the majority of a tablet, or
/// corrupt its only copy. The history of each partition must be linearizable, apart from reads at
/// level `ONE`, which must respect their sessions.
///
/// # Errors
/// Describes the guarantee that was violated, with the operations involved. [`Plan::watch`] can
/// trace the partition that the error names.
pub fn simulate_raft(plan: &Plan, stores: &mut dyn NodeStores) -> Result<Report, String> {
    run_simulation(Simulation::new(plan, stores, Protocol::Raft)?, false)
}

/// Like [`simulate_raft`], but [`Fault::Replace`] also removes the majorities of tablets. Their
/// recovery can lose writes, so the history is not checked. The cluster must converge and accept
/// writes.
///
/// # Errors
/// As for [`simulate_raft`].
pub fn simulate_raft_recovery(plan: &Plan, stores: &mut dyn NodeStores) -> Result<Report, String> {
    run_simulation(Simulation::new(plan, stores, Protocol::Raft)?, true)
}

pub(super) fn run_simulation(
    mut sim: Simulation<'_>,
    loses_majorities: bool,
) -> Result<Report, String> {
    let keyspace = create_keyspace(&mut sim)?;
    let (clients, faults) = (Clients::start(&mut sim, keyspace), Faults::start(&mut sim, keyspace));
    let mut run = RaftRun { sim, keyspace, clients, faults };
    (run.faults.removes_majorities, run.clients.expects_lost_writes) =
        (loses_majorities, loses_majorities);
    run.run_and_check().map_err(|failure| run.sim.append_log(failure))
}

fn create_keyspace(sim: &mut Simulation<'_>) -> Result<KeyspaceId, String> {
    let factor = [1, 2, 5, 5].get(sim.random.below(16) as usize).copied().unwrap_or(3);
    // With 16 tablets, most groups are idle.
    let tablet_count = if sim.random.per_mille(70) { 16 } else { 1 << sim.random.below(3) };
    let settings = Settings {
        name: RAFT.to_owned(),
        engine: RAFT.to_owned(),
        factor: ReplicationFactor::Total(factor.min(sim.plan.nodes as u16)),
        tablets: Tablets::new(tablet_count).map_err(|error| error.to_string())?,
        conflict: Conflict::LastWriterWins,
        retry_ms: sim.plan.retry_ms,
    };
    sim.apply_command(&Command::CreateKeyspace(settings));
    sim.cluster.find_keyspace(RAFT).map_err(|error| error.to_string())
}

/// Creates an engine for the process `number` of a run. Most have tiny limits, so that truncations,
/// snapshots of several pages and gaps in watches are frequent.
pub(super) fn create_engine(seed: u64, number: u64, name: &str) -> Option<Box<dyn Engine + Send>> {
    if name != RAFT || seed.is_multiple_of(5) || number.is_multiple_of(4) {
        return builtin_engine(name);
    }
    let (log_bytes, log_ms) = if seed % 5 <= 2 { (300, 200) } else { (3000, 1500) };
    Some(Box::new(Raft::with_limits(RaftLimits {
        retained_log_bytes: log_bytes.into(),
        retained_log_us: log_ms * 1000,
        page_bytes: log_bytes / 4 + 100,
    })))
}

struct RaftRun<'a> {
    sim: Simulation<'a>,
    keyspace: KeyspaceId,
    clients: Clients,
    faults: Faults,
}

impl RaftRun<'_> {
    fn run_and_check(&mut self) -> Result<Report, String> {
        while self.sim.is_fault_phase {
            self.step()?;
        }
        let healed_us = self.sim.now_us;
        self.converge()?;
        let convergence_us = self.sim.now_us - healed_us;
        self.run_final_operations()?;
        self.converge()?;
        self.clients.check_responses(&self.sim)?;
        let history = &self.clients.history;
        if !self.clients.expects_lost_writes {
            checks::check(history, self.time_lag_ms()?)?;
        }
        let mut report = self.sim.report(convergence_us);
        report.operations = history.len() as u64;
        report.done = history.iter().filter_map(Call::response).count() as u64;
        report.gauges.extend(&self.clients.counts);
        Ok(report)
    }

    /// Returns by how much the cluster time has lagged, or `None` if clocks have jumped. A node
    /// that starts estimates the time from its first heartbeats, so it lags by their delay. If it
    /// adopts the time of a peer, that peer's lag adds to the delay.
    fn time_lag_ms(&self) -> Result<Option<u64>, String> {
        if self.sim.plan.faults.contains(&Fault::ClockJump) {
            return Ok(None);
        }
        // A message may also wait for a paused process.
        let delay_ms_max = self.sim.network.message_age_max_us / 1000 + 1000;
        let mut lags_ms: Vec<u64> = self.sim.time_lags_ms.values().copied().chain([0]).collect();
        lags_ms.sort_unstable();
        match lags_ms.windows(2).find(|pair| pair[1] > pair[0] + delay_ms_max) {
            Some(pair) => Err(format!(
                "the lags of the cluster time {pair:?} differ by more than {delay_ms_max} ms"
            )),
            None => Ok(lags_ms.last().copied()),
        }
    }

    /// Processes the next event of the simulator, and all that it makes due here.
    fn step(&mut self) -> Result<(), String> {
        self.faults.observe(&mut self.sim);
        self.sim.process_next_event();
        while let Some(event) = self.sim.raft_events.pop_front() {
            if self.handle(event)?
                && self.sim.is_fault_phase
                && let Some(call) = self.clients.history.last()
            {
                let tablet = self.clients.tablet_of(&self.sim, call.partition);
                self.faults.after_call(&mut self.sim, call, tablet);
            }
        }
        Ok(())
    }

    /// Returns whether the event ended an operation.
    fn handle(&mut self, event: RaftEvent) -> Result<bool, String> {
        let RaftRun { sim, clients, faults, .. } = self;
        match event {
            RaftEvent::Response(id, response) => return clients.on_response(sim, id, response),
            RaftEvent::Timeout(client, id) => return clients.on_timeout(sim, client, id),
            RaftEvent::Retry(client) => clients.send(sim, client),
            RaftEvent::Scrub(node, family, key) => Faults::scrub(sim, node, family, key),
            _ if !sim.is_fault_phase => {}
            RaftEvent::Start(client) => clients.start_next(sim, client),
            RaftEvent::Repeat(index) => clients.repeat(sim, index),
            RaftEvent::InjectFault => faults.inject_random(sim),
            RaftEvent::RecordsDeleted(node) => Faults::scan_during_snapshot(sim, node),
            RaftEvent::ScanThrough(partition, node) => {
                clients
                    .probe(sim, partition, vec![node], |_| at_level_one(scan(span(partition, ""))));
            }
            RaftEvent::Isolate(nodes) => Faults::isolate(sim, &nodes),
            RaftEvent::WriteThrough(partition, nodes) => {
                clients.probe(sim, partition, nodes, |id| put_register(partition, id));
            }
            RaftEvent::ReadThrough(partition, node) => {
                clients.probe(sim, partition, vec![node], |_| get_register(partition));
            }
        }
        Ok(false)
    }

    fn converge(&mut self) -> Result<(), String> {
        let deadline_us = self.sim.now_us + CONVERGENCE_TIMEOUT_US;
        loop {
            let until_us = self.sim.now_us + POLL_US;
            while self.sim.now_us < until_us || !self.clients.is_idle() {
                self.step()?;
            }
            match convergence::check(&self.sim, self.keyspace) {
                Ok(()) => return Ok(()),
                Err(reason) if self.sim.now_us > deadline_us => {
                    self.sim.log_node_states();
                    return Err(format!("the cluster did not converge: {reason}"));
                }
                Err(_) => self.faults.replace_unusable(&mut self.sim),
            }
        }
    }

    /// Writes to each partition, lets the watchers catch up, and scans each partition.
    fn run_final_operations(&mut self) -> Result<(), String> {
        for partition in PARTITIONS {
            self.execute(partition, |id| put_register(partition, id))?;
            let version = self.clients.history.last().and_then(Call::committed_version);
            let is_behind = |it: &(usize, Partition, _)| it.1 == partition && it.2 < version;
            let deadline_us = self.sim.now_us + CONVERGENCE_TIMEOUT_US;
            while let Some((client, ..)) = self.clients.watchers().into_iter().find(is_behind) {
                if self.sim.now_us > deadline_us {
                    return Err(format!("the watch of {partition:?} never reached {version:?}"));
                }
                self.clients.start_next(&mut self.sim, client);
                self.await_clients()?;
            }
        }
        // The scans come last, so that they find every write that another response has seen.
        PARTITIONS.into_iter().try_for_each(|it| self.execute(it, |_| scan(span(it, ""))))
    }

    /// Runs an operation until it succeeds. A late change of leaders may fail a few attempts.
    fn execute(
        &mut self,
        partition: Partition,
        request: impl Fn(u64) -> Request,
    ) -> Result<(), String> {
        for _ in 0..3 {
            self.clients.probe(&mut self.sim, partition, Vec::new(), &request);
            self.await_clients()?;
            match self.clients.history.last().and_then(Call::response) {
                Some(Response::Read(page)) if page.next.is_some() => {
                    return Err(format!("the final scan of {partition:?} is incomplete"));
                }
                Some(_) => return Ok(()),
                None => {}
            }
        }
        Err(format!("after convergence, {:?} keeps failing", request(0)))
    }

    fn await_clients(&mut self) -> Result<(), String> {
        while !self.clients.is_idle() {
            self.step()?;
        }
        Ok(())
    }
}
