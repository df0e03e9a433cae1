//! Runs with `quorum` keyspaces: their setup, their phases and their final checks.

use super::run::{CONVERGENCE_TIMEOUT_US, DATACENTERS, Protocol, SimEvent, Simulation};
use super::{NodeStores, Plan, Report, check};
use crate::base::ids::KeyspaceId;
use crate::base::token::Tablets;
use crate::cluster::{Command, Settings};
use crate::placement::ReplicationFactor;
use crate::version::Conflict;

/// How long the clients' last requests may remain in flight after the fault phase.
const DRAIN_US: u64 = 4_000_000;

/// Runs a simulation and checks its results.
///
/// # Errors
/// Describes the guarantee that was violated, with the history of the affected key.
pub fn simulate(plan: &Plan, stores: &mut dyn NodeStores) -> Result<Report, String> {
    run(Simulation::new(plan, stores, Protocol::StrictQuorums)?)
}

/// Like [`simulate`], with sloppy requests beside the strict ones, and outages of several replicas
/// at once. See [`Plan::sloppy_from_seed`].
///
/// # Errors
/// As for [`simulate`].
pub fn simulate_sloppy(plan: &Plan, stores: &mut dyn NodeStores) -> Result<Report, String> {
    run(Simulation::new(plan, stores, Protocol::SloppyQuorums)?)
}

pub(super) fn run(mut simulation: Simulation<'_>) -> Result<Report, String> {
    simulation.plan_upgrades();
    simulation.start_quorum_clients()?;
    if simulation.is_sloppy() {
        simulation.schedule(1_200_000, SimEvent::StartOutage);
    }
    let result = run_and_check(&mut simulation);
    result.map_err(|failure| simulation.append_log(failure))
}

fn run_and_check(simulation: &mut Simulation<'_>) -> Result<Report, String> {
    while simulation.is_fault_phase {
        simulation.process_next_event();
        if let Some(failure) = simulation.violation.take() {
            return Err(failure);
        }
    }
    let healed_us = simulation.now_us;
    loop {
        let until_us = simulation.now_us + 200_000;
        while simulation.now_us < until_us {
            simulation.process_next_event();
        }
        simulation.violation.take().map_or(Ok(()), Err)?;
        let Some(reason) = simulation.unconverged_reason() else {
            if simulation.now_us > healed_us + DRAIN_US {
                break;
            }
            continue;
        };
        if simulation.now_us > healed_us + CONVERGENCE_TIMEOUT_US {
            simulation.log_node_states();
            return Err(format!("the cluster did not converge: {reason}"));
        }
    }
    let convergence_us = simulation.now_us - healed_us;
    simulation.abandon_requests();
    simulation.check_bulk_clients()?;
    simulation.read_all()?;
    simulation.violation.take().map_or_else(|| simulation.check_all_digests(), Err)?;
    simulation.check_history(healed_us + convergence_us)?;
    check::bags(&simulation.history, &simulation.final_bag_values)?;
    let mut report = simulation.report(convergence_us);
    report.gauges.extend(simulation.split_counts());
    Ok(report)
}

impl Simulation<'_> {
    fn start_quorum_clients(&mut self) -> Result<(), String> {
        self.siblings_keyspace = self.create_keyspace("values", Conflict::Siblings)?;
        self.lww_keyspace = self.create_keyspace("last", Conflict::LastWriterWins)?;
        for client in 0..self.plan.clients {
            self.schedule(1_000_000 + 1000 * client as u64, SimEvent::StartOperation(client));
        }
        self.start_bulk_clients();
        self.plan_splits();
        self.schedule(1_500_000, SimEvent::InjectFault);
        self.schedule(self.plan.chaos_us, SimEvent::Heal);
        Ok(())
    }

    fn create_keyspace(&mut self, name: &str, conflict: Conflict) -> Result<KeyspaceId, String> {
        let factor = match (self.plan.datacenters, conflict) {
            (2, Conflict::Siblings) => {
                let counts = DATACENTERS.map(|name| (name.to_owned(), 3));
                ReplicationFactor::PerDatacenter(counts.into())
            }
            _ => ReplicationFactor::Total(3),
        };
        let settings = Settings {
            name: name.to_owned(),
            engine: "quorum".to_owned(),
            factor,
            tablets: Tablets::new(2).map_err(|error| error.to_string())?,
            conflict,
            retry_ms: self.plan.retry_ms,
        };
        if !self.apply_command(&Command::CreateKeyspace(settings)) {
            return Err("failed to create a keyspace".to_owned());
        }
        self.cluster.find_keyspace(name).map_err(|error| error.to_string())
    }
}
