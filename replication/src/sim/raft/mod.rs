//! Runs with 2 `raft` keyspaces.
//!
//! The nodes, network and faults are those of the other runs. [`workload`] generates registers,
//! counters, transfers and other transactions within and across partitions, scans, session reads
//! and expiring keys. 2 clients watch, and 3 [`consumers`] read the change streams. Most runs
//! have [`splits`]. After the faults stop, the cluster must [converge](convergence) and accept
//! writes, and the history must pass the [`checks`].

mod checks;
mod clients;
mod commit_faults;
mod consumers;
mod convergence;
mod event;
mod faults;
mod features;
mod feed;
mod history;
mod keys;
mod plain;
mod splits;
mod workload;

pub(super) use event::RaftEvent;

use super::run::{CONVERGENCE_TIMEOUT_US, Protocol, SimEvent, Simulation};
use super::upgrades::FEATURE_RETRY_US;
use super::{Fault, NodeStores, Plan, Report, SimRandom};
use crate::cluster::{Feature, RAFT};
use crate::node::builtin_engine;
use crate::protocol::Engine;
use crate::raft::{Raft, RaftLimits};
use crate::request::{Request, Response, Verdict};
use checks::{Clock, Losses, Rules};
use clients::Clients;
use consumers::Consumers;
use convergence::Records;
use faults::Faults;
use features::Features;
use history::{Call, Partition};
use keys::{EXPIRING, KEYSPACES, PARTITIONS, span};
use splits::Splits;
use workload::{Workload, at_level_one, get_register, put_register, scan};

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

/// Like [`simulate`](super::simulate), with 2 `raft` keyspaces. See [`Plan::raft_from_seed`].
///
/// The faults also change the replication factor. They never remove the majority of a tablet, or
/// corrupt its only copy. The history must be strictly serializable, apart from reads at
/// level `ONE`, which must respect their sessions.
///
/// # Errors
/// Describes the guarantee that was violated, with the operations involved. [`Plan::watch`] can
/// trace the partition that the error names.
pub fn simulate_raft(plan: &Plan, stores: &mut dyn NodeStores) -> Result<Report, String> {
    run_simulation(Simulation::new(plan, stores, Protocol::Raft)?, false)
}

/// Like [`simulate_raft`], but [`Fault::Replace`] also removes the majorities of tablets. Their
/// recovery can lose writes, so the checks omit their keys and the atomicity of the transactions
/// that they coordinate. Change streams must report the loss. After the cluster has converged,
/// further operations must keep all guarantees.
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
    sim.plan_upgrades();
    let features = Features::create_keyspaces(&mut sim)?;
    let (clients, consumers) =
        (Clients::start(&mut sim, loses_majorities), Consumers::start(&mut sim));
    let faults = Faults::start(&mut sim, loses_majorities);
    let mut run = RaftRun { sim, features, clients, consumers, faults, splits: Splits::default() };
    run.run_and_check().map_err(|failure| run.sim.append_log(failure))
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
    features: Features,
    clients: Clients,
    consumers: Consumers,
    faults: Faults,
    splits: Splits,
}

impl RaftRun<'_> {
    fn run_and_check(&mut self) -> Result<Report, String> {
        while self.sim.is_fault_phase {
            self.step()?;
        }
        let healed_us = self.sim.now_us;
        self.consumers.end_calls();
        let messages = self.sim.queue.iter().filter(|it| matches!(it.1, SimEvent::Deliver(..)));
        let last_message_us = messages.map(|((at_us, _), _)| *at_us).max().unwrap_or(0);
        self.converge()?;
        let convergence_us = self.sim.now_us - healed_us;
        // A delayed request must not take effect between the final scans.
        while self.sim.now_us < last_message_us + POLL_US {
            self.step()?;
        }
        self.run_final_operations()?;
        self.converge()?;
        self.compare_stream_replicas()?;
        self.clients.check_responses(&self.sim)?;
        let (clock, losses) = (Clock { lag_ms: self.time_lag_ms()? }, self.clients.losses.clone());
        let rules = Rules { clock, losses, initial: Records::new() };
        checks::check(&self.clients.history, &self.consumers.feeds(), &rules)?;
        if PARTITIONS.into_iter().any(|it| rules.losses.includes(it)) {
            self.check_after_recovery(clock)?;
        }
        let (history, commits) = (&self.clients.history, &self.faults.commits);
        let mut report = self.sim.report(convergence_us);
        report.operations = history.len() as u64;
        report.done = history.iter().filter_map(Call::response).count() as u64;
        report.gauges.extend(&self.clients.counts);
        report.gauges.extend(self.consumers.counts());
        report.gauges.extend(self.splits.counts(&self.sim));
        report
            .gauges
            .extend([("inquiries", commits.inquiry_count), ("wounds", commits.wound_count)]);
        Ok(report)
    }

    /// Lets each consumer reach a consistent point, where it must have the records of its keyspace.
    fn compare_stream_replicas(&mut self) -> Result<(), String> {
        if !self.sim.cluster.allows(Feature::ChangeStreams) {
            return Ok(());
        }
        KEYSPACES.into_iter().for_each(|id| self.features.switch_stream(&mut self.sim, id));
        let deadline_us = self.sim.now_us + CONVERGENCE_TIMEOUT_US;
        let mut records = self.converge()?;
        loop {
            let since_us = Some(self.sim.now_us);
            for index in 0..self.consumers.current().count() {
                self.consumers.call(&mut self.sim, &self.features, index)?;
                while self.consumers.is_calling(index) && self.sim.now_us < deadline_us {
                    self.step()?;
                }
            }
            // After a clock jump, a key may expire meanwhile.
            let is_unchanged = std::mem::replace(&mut records, self.converge()?) == records;
            let behind = self
                .consumers
                .current()
                .find(|it| it.pages.last().and_then(|page| page.consistent_since_us) < since_us);
            match behind {
                None if is_unchanged => {
                    return self.consumers.current().try_for_each(|it| it.check_equals(&records));
                }
                Some(feed) if self.sim.now_us > deadline_us => {
                    return Err(format!("{feed} never reached a consistent point"));
                }
                _ => {}
            }
        }
    }

    /// Checks further operations, which start from the records that the recoveries have left.
    fn check_after_recovery(&mut self, clock: Clock) -> Result<(), String> {
        let rules = Rules { clock, losses: Losses::default(), initial: self.converge()? };
        let first = self.clients.history.len();
        self.clients.forget_losses();
        for _ in 0..10 {
            (0..self.sim.plan.clients).for_each(|it| self.clients.start_next(&mut self.sim, it));
            self.await_clients()?;
        }
        self.scan_partitions()?;
        checks::check(&self.clients.history[first..], &[], &rules)
    }

    /// Returns by how much the cluster time has lagged, or `None` if clocks have jumped. A node
    /// that starts estimates the time from its first heartbeats, so it lags by their delay. If it
    /// adopts the time of a peer, that peer's lag adds to the delay.
    fn time_lag_ms(&self) -> Result<Option<u64>, String> {
        if self.sim.plan.faults.contains(&Fault::ClockJump) {
            return Ok(None);
        }
        // A message may also wait for a paused process, and a deposed leader pauses for over 1 s.
        let pause_us = self.sim.deferral_max_us.max(1_000_000);
        let delay_ms_max = (self.sim.network.message_age_max_us + pause_us) / 1000;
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
        let epoch = self.sim.cluster.epoch();
        splits::intercept(&mut self.sim);
        self.faults.observe(&mut self.sim);
        self.sim.process_next_event();
        while let Some(event) = self.sim.raft_events.pop_front() {
            if self.handle(event)?
                && self.sim.is_fault_phase
                && let Some(call) = self.clients.history.last()
            {
                self.faults.after_call(&mut self.sim, call);
            }
        }
        if self.sim.cluster.epoch() != epoch {
            self.splits.on_cluster_changed(&self.sim);
            self.clients.losses.observe(&self.sim.cluster, self.sim.now_us);
        }
        self.sim.violation.take().map_or(Ok(()), Err)
    }

    /// Returns whether the event ended an operation.
    fn handle(&mut self, event: RaftEvent) -> Result<bool, String> {
        let RaftRun { sim, features, clients, consumers, faults, splits } = self;
        match event {
            RaftEvent::Response(id, response) if consumers.owns(id) => {
                consumers.on_response(sim, (features, &clients.losses), id, response)?;
            }
            RaftEvent::Response(id, response) => return clients.on_response(sim, id, response),
            RaftEvent::Timeout(client, id) => return clients.on_timeout(sim, client, id),
            RaftEvent::Retry(client) => clients.send(sim, client),
            RaftEvent::Scrub(node, family, key) => Faults::scrub(sim, node, family, key),
            _ if !sim.is_fault_phase => {}
            RaftEvent::SwitchStream(_) | RaftEvent::PlanSplit(..) | RaftEvent::Split(..)
                if sim.awaits_features() =>
            {
                sim.schedule(FEATURE_RETRY_US, SimEvent::Raft(event));
            }
            RaftEvent::Start(client) => clients.start_next(sim, client),
            RaftEvent::Repeat(index) => clients.repeat(sim, index),
            RaftEvent::Consume(index) => consumers.call(sim, features, index)?,
            RaftEvent::SwitchStream(keyspace) => features.switch_stream(sim, keyspace),
            RaftEvent::Contend(id) => clients.contend(sim, id),
            RaftEvent::TransactThrough(home, nodes) => {
                clients.probe(sim, home, nodes, |it, id| it.write_everywhere(home, id));
            }
            RaftEvent::Rush => {
                clients.rush(sim);
                let pause_us = sim.random.below(4_000_000);
                sim.schedule(pause_us, SimEvent::Raft(RaftEvent::Rush));
            }
            RaftEvent::RushOnce => clients.rush(sim),
            RaftEvent::PlanSplit(id, times) => splits::plan(sim, faults, id, times),
            RaftEvent::Split(id, times) => splits::split(sim, id, times)?,
            RaftEvent::Splitting(node, id, step) => {
                splits.after_step(sim, faults, (node, id), step)
            }
            RaftEvent::Hit(node) => faults.inject_any(sim, node),
            RaftEvent::Destroy(nodes) => faults.destroy(sim, nodes),
            RaftEvent::InjectFault => faults.inject_random(sim),
            RaftEvent::RecordsDeleted(node) => Faults::scan_during_snapshot(sim, node),
            RaftEvent::ScanThrough(partition, node) => {
                clients.probe(sim, partition, vec![node], |_, _| {
                    at_level_one(scan(span(partition, "")))
                });
            }
            RaftEvent::Isolate(nodes) => Faults::isolate(sim, &nodes),
            RaftEvent::WriteThrough(partition, nodes) => {
                clients.probe(sim, partition, nodes, |_, id| put_register(partition, id));
            }
            RaftEvent::ReadThrough(partition, node) => {
                clients.probe(sim, partition, vec![node], |_, _| get_register(partition));
                faults.commits.on_resumed(sim, node);
            }
        }
        Ok(false)
    }

    fn converge(&mut self) -> Result<Records, String> {
        let deadline_us = self.sim.now_us + CONVERGENCE_TIMEOUT_US;
        loop {
            let until_us = self.sim.now_us + POLL_US;
            while self.sim.now_us < until_us || !self.clients.is_idle() {
                self.step()?;
            }
            match convergence::check(&self.sim) {
                Ok(records) => return Ok(records),
                Err(reason) if self.sim.now_us > deadline_us => {
                    self.sim.log_node_states();
                    return Err(format!("the cluster did not converge: {reason}"));
                }
                Err(_) => {
                    self.faults.replace_unusable(&mut self.sim);
                    self.clients.losses.observe(&self.sim.cluster, self.sim.now_us);
                }
            }
        }
    }

    /// Writes to each partition, lets the watchers catch up, and scans each partition.
    fn run_final_operations(&mut self) -> Result<(), String> {
        if self.sim.cluster.allows(Feature::Transactions) {
            self.execute(PARTITIONS[0], |it, id| it.write_everywhere(PARTITIONS[0], id))?;
        }
        for partition in PARTITIONS {
            self.execute(partition, |_, id| put_register(partition, id))?;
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
        self.scan_partitions()
    }

    fn scan_partitions(&mut self) -> Result<(), String> {
        PARTITIONS
            .into_iter()
            .chain([EXPIRING])
            .try_for_each(|it| self.execute(it, |_, _| scan(span(it, ""))))
    }

    /// Runs an operation until it succeeds. A late change of leaders may fail a few attempts.
    fn execute(
        &mut self,
        partition: Partition,
        request: impl Fn(&Workload, u64) -> Request,
    ) -> Result<(), String> {
        for _ in 0..3 {
            self.clients.probe(&mut self.sim, partition, Vec::new(), &request);
            self.await_clients()?;
            match self.clients.history.last().and_then(Call::response) {
                Some(Response::Read(page)) if page.next.is_some() => {
                    return Err(format!("the final scan of {partition:?} is incomplete"));
                }
                Some(Response::Transaction(it)) if matches!(it.verdict, Verdict::Aborted(_)) => {}
                Some(_) => return Ok(()),
                None => {}
            }
        }
        Err(format!("after convergence, {:?} keeps failing", self.clients.history.last()))
    }

    fn await_clients(&mut self) -> Result<(), String> {
        while !self.clients.is_idle() {
            self.step()?;
        }
        Ok(())
    }
}
