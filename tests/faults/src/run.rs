//! One run: starts a cluster, injects faults under load, and checks and reports the history.

use crate::check::{Verdict, check};
use crate::clients::Clients;
use crate::cluster::{Cluster, require};
use crate::history::{Action, Operation, Operations, Outcome, Workload};
use crate::inject::Injector;
use crate::machine::{Program, log_path};
use crate::network::{MACHINE_COUNT, Network};
use crate::schedule::draw_cycle;
use crate::system::{self, Result};
use crate::{Arguments, Exit};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::Runtime;
use treering_random::Random;

/// After its time is up, a run draws up to this many more cycles for faults that have not fired.
const EXTRA_CYCLE_COUNT_MAX: u32 = 4;
/// A run is inconclusive if a workload has fewer successful reads or writes than this.
const SUCCESS_COUNT_MIN: usize = 50;

struct Run<'a> {
    arguments: &'a Arguments,
    runtime: &'a Runtime,
    clients: Arc<Clients>,
    cluster: Cluster,
    fired: BTreeMap<String, u32>,
}

/// Runs the seed in `arguments`, in an isolated process, and prints the result. The first line
/// is a verdict.
pub(crate) fn run(arguments: &Arguments, program: &Program) -> Result<Exit> {
    system::mount_private_directories()?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let _context = runtime.enter();
    let mut random = Random::scrambled(arguments.seed);
    let [node_count, datacenter_count] = [3 + random.below(3), 2 + random.below(2)];
    let (network, clients) = (Network::create()?, Clients::new());
    let cluster = Cluster::new(datacenter_count as usize, program, Arc::clone(&clients))?;
    let mut run = Run { arguments, runtime: &runtime, clients, cluster, fired: BTreeMap::new() };
    run.cluster.note(format!("starting {node_count} nodes in {datacenter_count} datacenters"));
    let result = run.exercise(node_count as usize, network, random);
    run.clients.stop();
    run.cluster.machines.iter_mut().try_for_each(|machine| machine.kill().map(drop))?;
    run.report(result)
}

impl Run<'_> {
    fn exercise(&mut self, node_count: usize, network: Network, mut random: Random) -> Result<()> {
        self.cluster.start(node_count)?;
        let [load, victims] = [(); 2].map(|()| Random::scrambled(random.next_u64()));
        let load =
            self.runtime.spawn(Arc::clone(&self.clients).generate(self.arguments.rate, load));
        let deadline = self.clients.history.now() + Duration::from_secs(self.arguments.secs);
        let (cluster, fired) = (&mut self.cluster, &mut self.fired);
        let mut injector = Injector { cluster, network, random: victims, fired, change: None };
        let mut extra_cycle_count = 0;
        while extra_cycle_count < EXTRA_CYCLE_COUNT_MAX {
            extra_cycle_count += u32::from(self.clients.history.now() > deadline);
            for mut round in draw_cycle(&mut random) {
                round.change.take_if(|change| Some(*change) == self.arguments.without);
                if self.clients.history.now() > deadline && round.change.is_some() {
                    // A change counts only when it is complete.
                    injector.finish_change()?;
                }
                let mut is_new = false;
                for name in round.names() {
                    is_new |= *injector.fired.entry(name).or_default() == 0;
                }
                if is_new && !self.arguments.quick || self.clients.history.now() < deadline {
                    injector.run(round)?;
                    if self.arguments.bug.is_some() && Findings::of(&self.clients).has_violation() {
                        return Ok(());
                    }
                }
            }
        }
        injector.finish_change()?;
        self.clients.stop();
        self.cluster.watch(system::PATIENCE, |_| load.is_finished())?;
        self.runtime.block_on(load)?;
        self.cluster.note("clients stopped");
        self.cluster.await_convergence()?;
        self.cluster.note("converged");
        self.read_everything(&mut random)
    }

    fn read_everything(&mut self, random: &mut Random) -> Result<()> {
        let keys = self.clients.history.snapshot().into_keys();
        let mut reads: Vec<_> =
            keys.flat_map(|key| [(key, Action::FinalRead), (key, Action::Read)]).collect();
        self.cluster.wait("the final reads", |_| {
            let tasks: Vec<_> = reads
                .iter()
                .map(|&(key, action)| {
                    let (clients, mut random) =
                        (Arc::clone(&self.clients), Random::scrambled(random.next_u64()));
                    self.runtime
                        .spawn(async move { clients.execute(key, action, None, &mut random).await })
                })
                .collect();
            let mut results = tasks.into_iter().map(|task| self.runtime.block_on(task));
            reads.retain(|_| !matches!(results.next(), Some(Ok(true))));
            require(reads.is_empty(), format!("{:?} failed", reads.first()))
        })
    }

    fn report(&self, result: Result<()>) -> Result<Exit> {
        let findings = Findings::of(&self.clients);
        let mut failures = findings.violations.clone();
        for machine in 0..MACHINE_COUNT {
            // A machine that never had a node has no log.
            let log = fs::read_to_string(log_path(machine)).unwrap_or_default();
            let panic = log.lines().find(|line| line.contains("panicked at"));
            failures.extend(panic.map(|line| format!("Panic: machine {machine}: {line}")));
        }
        failures.extend(result.err().map(|error| format!("Aborted: {error}")));
        let (summary, gaps) = self.summarize(&findings);
        let (exit, verdict) = match (failures.first(), gaps.first()) {
            (Some(failure), _) => (Exit::Failed, format!("FAILED: {failure}")),
            (None, Some(_)) => (Exit::Inconclusive, format!("INCONCLUSIVE: {}", gaps.join("; "))),
            (None, None) => (Exit::Passed, "passed".to_owned()),
        };
        println!("seed {}: {verdict}", self.arguments.seed);
        failures.iter().skip(1).take(10).for_each(|failure| println!("  also {failure}"));
        println!("{summary}");
        if exit != Exit::Passed || self.arguments.keep_logs {
            let timeline = self.cluster.timeline.join("\n");
            println!("Timeline, in seconds:\n{timeline}\n{}", findings.evidence);
            let directory = self.arguments.log_directory();
            save_logs(&directory, &timeline, &findings.operations)?;
            println!("The logs and the whole history are in {}", directory.display());
        }
        Ok(exit)
    }

    /// Returns the statistics of the run, and the reasons why it would prove too little.
    fn summarize(&self, findings: &Findings) -> (String, Vec<String>) {
        let mut gaps = findings.undecided.clone();
        if !self.arguments.quick || self.fired.values().all(|count| *count == 0) {
            let unfired = self.fired.iter().filter(|(_, count)| **count == 0);
            gaps.extend(unfired.map(|(name, _)| format!("{name} never fired")));
        }
        let fired: Vec<_> = self.fired.iter().map(|(name, it)| format!("{name} {it}")).collect();
        let mut lines: Vec<_> =
            fired.chunks(5).map(|it| format!("  fired: {}", it.join(", "))).collect();
        for workload in Workload::ALL {
            let count = |is_counted: fn(&Operation) -> bool| {
                let keys = findings.operations.iter().filter(|(key, _)| key.workload == workload);
                keys.flat_map(|(_, operations)| operations).filter(|it| is_counted(it)).count()
            };
            let reads = count(|it| it.action == Action::Read && it.values().is_some());
            let writes = count(|it| it.outcome == Outcome::Acknowledged);
            lines.push(format!(
                "  {workload:?}: {reads} reads and {writes} writes succeeded, {} rejected, {} \
                 unknown, {} retried",
                count(|it| it.outcome == Outcome::Rejected),
                count(|it| it.outcome == Outcome::Unknown),
                count(|it| it.retried_at.is_some()),
            ));
            if reads.min(writes) < SUCCESS_COUNT_MIN {
                gaps.push(format!("too few {workload:?} operations succeeded"));
            }
        }
        lines.push(format!(
            "  {} responses with substitutes, {} checker timeouts, {} s",
            self.clients.substitute_count.load(Ordering::SeqCst),
            findings.undecided.len(),
            self.clients.history.now().as_secs(),
        ));
        (lines.join("\n"), gaps)
    }
}

/// The result of checking the history so far.
#[derive(Default)]
struct Findings {
    operations: Operations,
    violations: Vec<String>,
    /// The history of the first key with a violation.
    evidence: String,
    undecided: Vec<String>,
}

impl Findings {
    fn of(clients: &Clients) -> Findings {
        let mut findings =
            Findings { operations: clients.history.snapshot(), ..Findings::default() };
        for (key, operations) in &findings.operations {
            match check(key.workload, operations) {
                Verdict::Valid => {}
                Verdict::Undecided => findings.undecided.push(format!("checking {key} timed out")),
                Verdict::Violated(check, description) => {
                    if findings.violations.is_empty() {
                        findings.evidence = describe(key, operations);
                    }
                    findings.violations.push(format!("{check:?}: {key}: {description}"));
                }
            }
        }
        if let count @ 1.. = clients.stray_response_count() {
            findings
                .violations
                .push(format!("StrayResponse: {count} Pipe responses had no request"));
        }
        findings
    }

    fn has_violation(&self) -> bool {
        !self.violations.is_empty()
    }
}

fn describe(key: impl std::fmt::Display, operations: &[Operation]) -> String {
    let lines = operations.iter().enumerate().map(|(id, it)| format!("{id:4} {it}\n"));
    format!("History of {key}:\n{}", lines.collect::<String>())
}

fn save_logs(directory: &Path, timeline: &str, operations: &Operations) -> Result<()> {
    fs::create_dir_all(directory)?;
    fs::write(directory.join("timeline"), format!("{timeline}\n"))?;
    let history: String = operations.iter().map(|(key, it)| describe(key, it)).collect();
    fs::write(directory.join("history"), history)?;
    for log in (0..MACHINE_COUNT).map(log_path).filter(|log| log.exists()) {
        fs::copy(&log, directory.join(log.file_name().unwrap_or_default()))?;
    }
    Ok(())
}
