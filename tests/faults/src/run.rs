//! One run: starts a cluster, injects faults under load, and checks and reports the history.

use crate::cluster::{Cluster, REPLICATION_FACTOR, require};
use crate::findings::Findings;
use crate::history::Action;
use crate::inject::Injector;
use crate::load::Load;
use crate::machine::{Program, log_path};
use crate::network::{MACHINE_COUNT, Network};
use crate::pacer::Pacer;
use crate::schedule::{has_every_feature, round_kinds, trial_kinds};
use crate::system::{self, Result};
use crate::tally::Tally;
use crate::{Arguments, Exit, dynamodb, security};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use treering_random::Random;

#[derive(Clone, Copy, Eq, PartialEq)]
struct Size {
    node_count: usize,
    datacenter_count: usize,
}

struct Run<'a> {
    arguments: &'a Arguments,
    runtime: &'a Runtime,
    load: Load,
    cluster: Cluster,
    tally: Tally,
}

/// Runs the seed in `arguments`, in an isolated process, and prints the result. The first line
/// is a verdict.
pub(crate) fn run(arguments: &Arguments, program: &Program) -> Result<Exit> {
    system::mount_private_directories()?;
    if has_every_feature(arguments.seed) {
        security::enable()?;
    }
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let _context = runtime.enter();
    let mut random = Random::scrambled(arguments.seed);
    let size = Size {
        node_count: 3 + random.below(3) as usize,
        datacenter_count: 2 + random.below(2) as usize,
    };
    // Nodes compare their response times only within a datacenter of at least 3.
    let first_size = match arguments.kinds().is_disjoint(&trial_kinds()) {
        true => size,
        false => Size { node_count: REPLICATION_FACTOR, datacenter_count: 1 },
    };
    let (network, load) = (Network::create()?, Load::new(&arguments.engines(), arguments.quick));
    let dispatcher = Arc::clone(&load.dispatcher);
    let cluster =
        Cluster::new(first_size.datacenter_count, arguments.engines(), program, dispatcher)?;
    let tally = Tally::new(arguments.kinds());
    let mut run = Run { arguments, runtime: &runtime, load, cluster, tally };
    run.cluster.is_verbose = arguments.verbose;
    let result = run.exercise([first_size, size], network, random);
    run.load.dispatcher.stop();
    run.cluster.machines.iter_mut().try_for_each(|machine| machine.kill().map(drop))?;
    Ok(run.report(result))
}

impl Run<'_> {
    /// `sizes` has the size of the cluster at first, and during the rounds.
    fn exercise(&mut self, sizes: [Size; 2], network: Network, mut random: Random) -> Result<()> {
        let Size { node_count, datacenter_count } = sizes[0];
        self.cluster.note(format!("starting {node_count} nodes in {datacenter_count} datacenters"));
        self.cluster.start(node_count)?;
        if self.load.dynamodb.is_some() {
            dynamodb::Clients::create_table(&mut self.cluster)?;
        }
        let [load, victims] = [(); 2].map(|()| Random::scrambled(random.next_u64()));
        let tasks = self.load.start(self.arguments.rate, load);
        let dispatcher = &self.load.dispatcher;
        let deadline = dispatcher.now() + Duration::from_secs(self.arguments.secs);
        let (cluster, tally) = (&mut self.cluster, &mut self.tally);
        let (change, split, archive) = (None, None, None);
        let mut injector =
            Injector { cluster, network, random: victims, tally, change, split, archive };
        let mut pacer =
            Pacer { arguments: self.arguments, load: &self.load, deadline, random: &mut random };
        let has_rounds = !self.arguments.kinds().is_disjoint(&round_kinds());
        if sizes[0] != sizes[1] {
            dispatcher.set_throttled(true);
            pacer.run_trials(&mut injector, !has_rounds)?;
            dispatcher.set_throttled(false);
            if has_rounds && !pacer.has_caught_bug() {
                injector.cluster.expand(sizes[1].node_count, sizes[1].datacenter_count)?;
            }
        }
        injector.reset_autoscaler()?;
        pacer.run_rounds(&mut injector)?;
        if pacer.has_caught_bug() {
            return Ok(());
        }
        injector.finish_change()?;
        dispatcher.stop();
        self.cluster.watch(system::PATIENCE, |_| tasks.iter().all(JoinHandle::is_finished))?;
        tasks.into_iter().try_for_each(|task| self.runtime.block_on(task))?;
        self.cluster.note("clients stopped");
        self.cluster.await_convergence()?;
        self.cluster.wait("the status to show no problem", |cluster| cluster.has_no_problem())?;
        self.cluster.note("converged");
        if let Some(clients) = &self.load.raft {
            clients.read_final_state(&mut self.cluster)?;
            if let Err(reason) = clients.await_unlocked(&mut self.cluster)? {
                self.tally.violations.push(format!("StillLocked: {reason}"));
            }
            self.cluster.note("final Raft checks ended");
        }
        if let Some(clients) = &self.load.dynamodb {
            clients.check_final_state(&mut self.cluster)?;
            self.cluster.note("final DynamoDB checks ended");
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

    fn report(&self, result: Result<()>) -> Exit {
        let findings = self.load.check();
        let mut failures = findings.violations.clone();
        failures.extend(self.tally.violations.iter().cloned());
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
            match save_logs(&directory, &timeline, &findings.history) {
                Ok(()) => println!("The logs and the whole history are in {}", directory.display()),
                Err(error) => println!("cannot save the logs in {}: {error}", directory.display()),
            }
        }
        exit
    }

    /// Returns the statistics of the run, and the reasons why it would prove too little.
    fn summarize(&self, findings: &Findings) -> (String, Vec<String>) {
        let mut gaps = findings.gaps.clone();
        gaps.extend(self.tally.gaps(self.arguments.quick));
        let lines = self.tally.summary().into_iter().chain(findings.statistics.iter().cloned());
        let mut lines: Vec<_> = lines.map(|line| format!("  {line}")).collect();
        lines.push(format!("  {} s in all", self.load.dispatcher.now().as_secs()));
        (lines.join("\n"), gaps)
    }
}

fn save_logs(directory: &Path, timeline: &str, history: &str) -> Result<()> {
    // An earlier run of the seed may have used more machines.
    if directory.join("timeline").exists() {
        fs::remove_dir_all(directory)?;
    }
    fs::create_dir_all(directory)?;
    fs::write(directory.join("timeline"), format!("{timeline}\n"))?;
    fs::write(directory.join("history"), history)?;
    for log in (0..MACHINE_COUNT).map(log_path).filter(|log| log.exists()) {
        fs::copy(&log, directory.join(log.file_name().unwrap_or_default()))?;
    }
    Ok(())
}
