//! One run: starts a cluster, injects faults under load, and checks and reports the history.

use crate::clients::Clients;
use crate::cluster::{Cluster, Engine, require};
use crate::dispatch::Dispatcher;
use crate::findings::Findings;
use crate::history::Action;
use crate::inject::Injector;
use crate::machine::{Program, log_path};
use crate::network::{MACHINE_COUNT, Network};
use crate::schedule::draw_cycle;
use crate::system::{self, Result};
use crate::{Arguments, Exit, raft};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use treering_random::Random;

/// After its time is up, a run draws up to this many more cycles for faults that have not fired, or
/// while too few operations have succeeded.
const EXTRA_CYCLE_COUNT_MAX: u32 = 4;

struct Run<'a> {
    arguments: &'a Arguments,
    runtime: &'a Runtime,
    load: Load,
    cluster: Cluster,
    fired: BTreeMap<String, u32>,
}

/// The clients of the keyspaces under test.
struct Load {
    dispatcher: Arc<Dispatcher>,
    quorum: Option<Arc<Clients>>,
    raft: Option<Arc<raft::Clients>>,
}

impl Load {
    fn new(engines: &[Engine]) -> Load {
        let dispatcher = Dispatcher::new();
        let shared = |engine| engines.contains(&engine).then(|| Arc::clone(&dispatcher));
        let quorum = shared(Engine::Quorum).map(Clients::new);
        let raft = shared(Engine::Raft).map(raft::Clients::new);
        Load { dispatcher, quorum, raft }
    }

    /// Starts the clients. The tasks end after the dispatcher has stopped.
    fn start(&self, rate: u32, mut random: Random) -> Vec<JoinHandle<()>> {
        let mut split = || Random::scrambled(random.next_u64());
        let quorum = self.quorum.clone().map(|it| tokio::spawn(it.generate(rate, split())));
        let raft = self.raft.clone().map(|it| tokio::spawn(it.generate(rate, split())));
        quorum.into_iter().chain(raft).collect()
    }

    /// Counts the operations so far. The result has gaps if too few have succeeded.
    fn count(&self) -> Findings {
        let mut findings = Findings::default();
        self.quorum.iter().for_each(|clients| clients.count(&mut findings));
        self.raft.iter().for_each(|clients| clients.count(&mut findings));
        findings
    }

    /// Counts and checks the operations so far.
    fn check(&self) -> Findings {
        let mut findings = self.count();
        self.quorum.iter().for_each(|clients| clients.check(&mut findings));
        self.raft.iter().for_each(|clients| clients.check(&mut findings));
        if let count @ 1.. = self.dispatcher.stray_response_count() {
            let violation = format!("StrayResponse: {count} Pipe responses had no request");
            findings.violations.push(violation);
        }
        findings
    }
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
    let (network, load) = (Network::create()?, Load::new(&arguments.engines()));
    let dispatcher = Arc::clone(&load.dispatcher);
    let cluster =
        Cluster::new(datacenter_count as usize, arguments.engines(), program, dispatcher)?;
    let mut run = Run { arguments, runtime: &runtime, load, cluster, fired: BTreeMap::new() };
    run.cluster.note(format!("starting {node_count} nodes in {datacenter_count} datacenters"));
    let result = run.exercise(node_count as usize, network, random);
    run.load.dispatcher.stop();
    run.cluster.machines.iter_mut().try_for_each(|machine| machine.kill().map(drop))?;
    run.report(result)
}

impl Run<'_> {
    fn exercise(&mut self, node_count: usize, network: Network, mut random: Random) -> Result<()> {
        self.cluster.start(node_count)?;
        let [load, victims] = [(); 2].map(|()| Random::scrambled(random.next_u64()));
        let tasks = self.load.start(self.arguments.rate, load);
        let dispatcher = &self.load.dispatcher;
        let deadline = dispatcher.now() + Duration::from_secs(self.arguments.secs);
        let (cluster, fired) = (&mut self.cluster, &mut self.fired);
        let mut injector = Injector { cluster, network, random: victims, fired, change: None };
        let mut extra_cycle_count = 0;
        while extra_cycle_count < EXTRA_CYCLE_COUNT_MAX {
            extra_cycle_count += u32::from(dispatcher.now() > deadline);
            for mut round in draw_cycle(&mut random) {
                round.change.take_if(|change| Some(*change) == self.arguments.without);
                if dispatcher.now() > deadline && round.change.is_some() {
                    // A change counts only when it is complete.
                    injector.finish_change()?;
                }
                let mut is_new = false;
                for name in round.names() {
                    is_new |= *injector.fired.entry(name).or_default() == 0;
                }
                let is_due = is_new && !self.arguments.quick || dispatcher.now() < deadline;
                if is_due || !self.load.count().gaps.is_empty() {
                    injector.run(round)?;
                    if self.arguments.bug.is_some() && !self.load.check().violations.is_empty() {
                        return Ok(());
                    }
                }
            }
        }
        injector.finish_change()?;
        dispatcher.stop();
        self.cluster.watch(system::PATIENCE, |_| tasks.iter().all(JoinHandle::is_finished))?;
        tasks.into_iter().try_for_each(|task| self.runtime.block_on(task))?;
        self.cluster.note("clients stopped");
        self.cluster.await_convergence()?;
        self.cluster.note("converged");
        if let Some(clients) = &self.load.raft {
            let start = dispatcher.now();
            clients.record_final_scan(start, &self.cluster.read_keyspace(Engine::Raft)?);
        }
        self.read_quorum_keys(&mut random)
    }

    fn read_quorum_keys(&mut self, random: &mut Random) -> Result<()> {
        let Some(clients) = &self.load.quorum else { return Ok(()) };
        let keys = clients.history.snapshot().into_keys();
        let mut reads: Vec<_> =
            keys.flat_map(|key| [(key, Action::FinalRead), (key, Action::Read)]).collect();
        self.cluster.wait("the final reads", |_| {
            let tasks: Vec<_> = reads
                .iter()
                .map(|&(key, action)| {
                    let (clients, mut random) =
                        (Arc::clone(clients), Random::scrambled(random.next_u64()));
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
        let findings = self.load.check();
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
            save_logs(&directory, &timeline, &findings.history)?;
            println!("The logs and the whole history are in {}", directory.display());
        }
        Ok(exit)
    }

    /// Returns the statistics of the run, and the reasons why it would prove too little.
    fn summarize(&self, findings: &Findings) -> (String, Vec<String>) {
        let mut gaps = findings.gaps.clone();
        if !self.arguments.quick || self.fired.values().all(|count| *count == 0) {
            let unfired = self.fired.iter().filter(|(_, count)| **count == 0);
            gaps.extend(unfired.map(|(name, _)| format!("{name} never fired")));
        }
        let fired: Vec<_> = self.fired.iter().map(|(name, it)| format!("{name} {it}")).collect();
        let mut lines: Vec<_> =
            fired.chunks(5).map(|it| format!("  fired: {}", it.join(", "))).collect();
        lines.extend(findings.statistics.iter().map(|line| format!("  {line}")));
        lines.push(format!("  {} s in all", self.load.dispatcher.now().as_secs()));
        (lines.join("\n"), gaps)
    }
}

fn save_logs(directory: &Path, timeline: &str, history: &str) -> Result<()> {
    fs::create_dir_all(directory)?;
    fs::write(directory.join("timeline"), format!("{timeline}\n"))?;
    fs::write(directory.join("history"), history)?;
    for log in (0..MACHINE_COUNT).map(log_path).filter(|log| log.exists()) {
        fs::copy(&log, directory.join(log.file_name().unwrap_or_default()))?;
    }
    Ok(())
}
