//! The script of the demonstration: calibrate, grow, shrink and check.

mod monitor;
pub(crate) mod processes;
mod workload;

use monitor::Monitor;
use processes::Processes;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use treering_client::proto::AutoscaleSettings;
use treering_client::proto::autoscale_settings::Mode;
use workload::Workload;

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The limit on each stage. It only keeps a broken run from hanging.
const STAGE_TIMEOUT: Duration = Duration::from_secs(600);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// A node's load report averages over less than this.
const SETTLING_TIME: Duration = Duration::from_secs(7);
/// The high load takes 3 nodes to this utilization, or on a slow machine at least to the minimum.
const HIGH_UTILIZATION: f64 = 1.2;
const HIGH_UTILIZATION_MIN: f64 = 0.78;
/// Background repair keeps an idle node busy. Above this utilization, it could prevent the shrink.
const IDLE_UTILIZATION_MAX: f64 = 0.27;
/// The request rate is raised until it costs this many times the CPU of an idle node.
const HIGH_TO_IDLE_RATIO: f64 = 5.0;
/// The rate of the low load.
const LOW_REQUESTS_PER_S: u64 = 10;
/// The most replicas that may move, relative to the minimum.
const MOVED_RATIO_MAX: f64 = 1.2;

pub(crate) struct Options {
    pub(crate) program: PathBuf,
    pub(crate) kill_leader: bool,
    /// If false, the nodes have ample capacity and few tablets, and a raised minimum causes the
    /// growth. That is quicker, and does not depend on the speed of the machine.
    pub(crate) is_load_driven: bool,
}

struct Demo {
    options: Options,
    processes: Processes,
    monitor: Monitor,
    workload: Option<Workload>,
}

/// Runs the demonstration, and fails if one of its checks does.
pub(crate) async fn run(options: Options) -> Result<()> {
    let processes = Processes::new(options.program.clone())?;
    let addresses: Vec<String> = processes.addresses.iter().map(|it| it[0].clone()).collect();
    let mut demo = Demo { options, processes, monitor: Monitor::new(&addresses)?, workload: None };
    demo.perform(&addresses).await.map_err(|error| {
        format!("{error}; the nodes' logs are in {}", demo.processes.keep_files().display()).into()
    })
}

impl Demo {
    async fn perform(&mut self, addresses: &[String]) -> Result<()> {
        let is_load_driven = self.options.is_load_driven;
        self.monitor.log(&format!("starting 3 nodes at {}", addresses.join(", ")));
        self.processes.start_all(if is_load_driven { 1.0 } else { 1000.0 })?;
        self.wait("3 nodes join", |monitor| monitor.is_up_with(3)).await?;
        // A new keyspace has its 3 replicas at once, without moves.
        self.monitor.recreate_keyspace(if is_load_driven { 256 } else { 32 }).await?;
        self.wait("3 nodes serve", |monitor| monitor.is_steady_at(3)).await?;
        self.workload = Some(Workload::connect(addresses).await?);
        let high_rate = if is_load_driven { self.calibrate().await? } else { 100 };
        self.monitor.moved_count = 0;
        let settings = AutoscaleSettings {
            mode: Mode::On.into(),
            min_nodes: Some(3),
            max_nodes: Some(5),
            grow_delay_s: Some(10),
            shrink_delay_s: Some(if is_load_driven { 15 } else { 1 }),
            ..AutoscaleSettings::default()
        };
        let min_nodes = Some(if is_load_driven { 3 } else { 5 });
        self.monitor.configure(AutoscaleSettings { min_nodes, ..settings }).await?;
        self.scale("rises", high_rate, 5).await?;
        if !is_load_driven {
            self.monitor.configure(settings).await?;
        }
        self.scale("falls", LOW_REQUESTS_PER_S, 3).await?;
        self.check().await
    }

    fn set_rate(&self, requests_per_s: u64) {
        self.workload.iter().for_each(|workload| workload.set_rate(requests_per_s));
    }

    fn request_count(&self) -> u64 {
        self.workload.as_ref().map_or(0, Workload::request_count)
    }

    /// Polls until `is_reached`, and prints the load regularly.
    async fn wait(&mut self, goal: &str, is_reached: impl Fn(&Monitor) -> bool) -> Result<()> {
        let start = Instant::now();
        let (mut printed_at, mut printed_count) = (start, self.request_count());
        loop {
            self.monitor.poll().await;
            if is_reached(&self.monitor) {
                return Ok(());
            }
            if start.elapsed() > STAGE_TIMEOUT {
                let status = &self.monitor.autoscale;
                let detail = format!("{} {}", status.explanation, status.problem);
                return Err(format!("gave up waiting until {goal}: {detail}").into());
            }
            if printed_at.elapsed() > PROGRESS_INTERVAL {
                let count = self.request_count();
                let rate = (count - printed_count) as f64 / printed_at.elapsed().as_secs_f64();
                (printed_at, printed_count) = (Instant::now(), count);
                self.print_load(rate);
            }
        }
    }

    fn print_load(&self, requests_per_s: f64) {
        let utilizations = self.monitor.utilizations().into_iter();
        let cpu = Vec::from_iter(utilizations.map(|it| format!("{:.0}%", 100.0 * it))).join(" ");
        let moves: u32 = self.monitor.cluster.keyspaces.iter().map(|it| it.moves_left).sum();
        let text =
            format!("    {requests_per_s:.0} requests/s, CPU {cpu}, {moves} tablets to move");
        self.monitor.log(&text);
    }

    /// Runs a load, and returns the achieved rate and the mean utilization of the nodes.
    async fn measure(&mut self, requests_per_s: u64) -> Result<(f64, f64)> {
        self.set_rate(requests_per_s);
        let (start, count) = (Instant::now(), self.request_count());
        self.wait("the load settles", |_| start.elapsed() > SETTLING_TIME).await?;
        let rate = (self.request_count() - count) as f64 / start.elapsed().as_secs_f64();
        let utilizations = self.monitor.utilizations();
        Ok((rate, utilizations.iter().sum::<f64>() / utilizations.len().max(1) as f64))
    }

    /// Finds a request rate that costs much more CPU than idling, and restarts the nodes with a
    /// capacity that this rate exceeds. Returns the rate.
    async fn calibrate(&mut self) -> Result<u64> {
        self.monitor.log("measuring the CPU use of this build on this machine");
        let (_, idle_cores) = self.measure(0).await?;
        let mut offered = 1000;
        let (rate, busy_cores) = loop {
            let (rate, cores) = self.measure(offered).await?;
            let is_saturated = rate < 0.7 * offered as f64;
            if is_saturated || cores >= HIGH_TO_IDLE_RATIO * idle_cores.max(0.01) {
                break (rate, cores);
            }
            offered *= 2;
        };
        let cpu_limit = f64::max(busy_cores / HIGH_UTILIZATION, idle_cores / IDLE_UTILIZATION_MAX);
        self.monitor.log(&format!(
            "a node uses {idle_cores:.3} cores when idle and {busy_cores:.3} at {rate:.0} \
             requests/s; restarting the nodes with --cpu-limit {cpu_limit:.3}"
        ));
        if busy_cores < HIGH_UTILIZATION_MIN * cpu_limit {
            let remedy = "stop other programs, or use a release build";
            return Err(format!("this machine cannot create enough load; {remedy}").into());
        }
        self.set_rate(0);
        self.processes.start_all(cpu_limit)?;
        self.monitor.reset();
        self.wait("3 nodes serve", |monitor| monitor.is_steady_at(3)).await?;
        Ok(offered.min((1.1 * rate) as u64))
    }

    /// Changes the load, and waits until the cluster has `node_count` nodes.
    async fn scale(&mut self, verb: &str, requests_per_s: u64, node_count: usize) -> Result<()> {
        self.monitor.log(&format!("the load {verb} to {requests_per_s} requests/s"));
        self.set_rate(requests_per_s);
        if self.options.kill_leader {
            self.kill_leader_during_step().await?;
        }
        let goal = format!("the cluster has {node_count} nodes");
        self.wait(&goal, |monitor| monitor.is_steady_at(node_count)).await?;
        self.monitor.log(&goal);
        match self.processes.running_count() {
            count if count == node_count => Ok(()),
            count => Err(format!("{count} processes are running instead of {node_count}").into()),
        }
    }

    /// Kills the leader in the next step, and restarts it once a successor has taken the step over.
    async fn kill_leader_during_step(&mut self) -> Result<()> {
        let leader_address = |monitor: &Monitor| {
            let leader = monitor.cluster.nodes.iter().find(|it| it.id == monitor.autoscale.leader);
            leader.map(|node| node.peer_address.clone())
        };
        self.wait("a step begins", |monitor| {
            let step = monitor.autoscale.step.as_ref();
            step.is_some_and(|step| !step.machines.is_empty()) && leader_address(monitor).is_some()
        })
        .await?;
        let (leader, phase) = (self.monitor.autoscale.leader, self.monitor.phase().to_owned());
        let config = self.processes.kill(&leader_address(&self.monitor).unwrap_or_default())?;
        self.monitor.log(&format!("KILLED the leader, node {leader}, in the {phase} phase"));
        // Moves and removals wait for the dead node, but new nodes can join without it.
        self.wait("a successor takes over", |monitor| {
            ![0, leader].contains(&monitor.autoscale.leader) && monitor.phase() != "provision"
        })
        .await?;
        let successor = self.monitor.autoscale.leader;
        self.monitor.log(&format!("node {successor} has taken over; restarting node {leader}"));
        self.processes.start(&config)
    }

    async fn check(&mut self) -> Result<()> {
        self.monitor.log("reading back every acknowledged write");
        let totals = self.workload.as_mut().ok_or("no workload is running")?.finish().await?;
        // Each of the 2 new nodes must receive a fifth of the replicas, and later hand them back.
        let minimum = 2 * 2 * (self.monitor.replica_count() / 5);
        let (moved, ratio) =
            (self.monitor.moved_count, self.monitor.moved_count as f64 / minimum as f64);
        let cause = totals.first_failure.map(|it| format!(", first: {it}")).unwrap_or_default();
        let checks = [
            (
                totals.request_count > 0 && totals.failure_count == 0,
                format!(
                    "{} of {} requests failed{cause}",
                    totals.failure_count, totals.request_count
                ),
            ),
            (
                totals.write_count > 0 && totals.lost_count == 0,
                format!(
                    "{} of {} acknowledged writes are lost",
                    totals.lost_count, totals.write_count
                ),
            ),
            (
                (1.0..=MOVED_RATIO_MAX).contains(&ratio),
                format!(
                    "{moved} replicas moved, {ratio:.2} times the minimum of {minimum} (limit \
                     {MOVED_RATIO_MAX})"
                ),
            ),
        ];
        for (has_passed, text) in &checks {
            println!("{}  {text}", if *has_passed { "ok    " } else { "FAILED" });
        }
        checks.into_iter().find(|check| !check.0).map_or(Ok(()), |(_, text)| Err(text.into()))
    }
}
