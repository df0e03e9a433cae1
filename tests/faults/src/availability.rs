//! The availability check, for a cluster in which one of three nodes is impaired.
//!
//! `probes` sends requests at a fixed rate and records their attempts. `recovery` decides from
//! those whether the cluster has recovered in time, and `starvation` whether the machine is to
//! blame if not. `latency` measures how fast the requests are.

mod latency;
mod probes;
mod recovery;
mod starvation;

pub(crate) use latency::BASELINE_DURATION;
pub(crate) use probes::{KEYSPACE_PREFIX, Probes};

use crate::cluster::Engine;
use crate::tally::Tally;
use latency::Latency;
use probes::Probe;
use recovery::{Attempt, METADATA, REQUESTS, Requirement};
use starvation::Pressure;
use std::time::Duration;

/// Judges the probes of one fault.
pub(crate) struct Check<'a> {
    pub(crate) probes: &'a Probes,
    /// The start of the fault.
    pub(crate) fault_at: Duration,
    /// The keyspaces whose latency is measured too.
    pub(crate) timed: Vec<Engine>,
}

impl Check<'_> {
    /// Returns true once all probes have recovered and the latencies are known. Pauses the
    /// metadata changes that have recovered if they would distort the latencies.
    pub(crate) fn poll(&self, now: Duration) -> bool {
        let mut has_recovered = true;
        for probe in self.probes.iter() {
            let is_up = self.recovery_time(probe, now).is_some();
            probe.set_paused(is_up && *probe.requirement == METADATA && !self.timed.is_empty());
            has_recovered &= is_up;
        }
        has_recovered && self.timed.iter().all(|engine| self.latency(*engine, now).is_final())
    }

    /// Adds the verdict and the measured times to `tally`. Returns the attempts of a probe that has
    /// missed its limit, as lines of the timeline.
    pub(crate) fn report(
        &self,
        kind: &str,
        now: Duration,
        idle_percent: u64,
        tally: &mut Tally,
    ) -> Vec<String> {
        let probes = self.probes.iter().filter(|it| *it.requirement == REQUESTS);
        let mut latencies: Vec<_> =
            probes.flat_map(|it| self.attempts(it)).map(|it| it.latency()).collect();
        latencies.sort_unstable_by_key(|it| it.unwrap_or(Duration::MAX));
        let median = latencies.get(latencies.len() / 2).copied().flatten();
        let pressure = Pressure { idle_percent, lag: self.probes.take_lag_max(), median };
        let mut evidence = Vec::new();
        let describe = |time: Option<Duration>| match time {
            Some(time) => format!("after {:.1} s", time.as_secs_f64()),
            None => format!("not within {} s", (now - self.fault_at).as_secs()),
        };
        let [requests, metadata] = [&REQUESTS, &METADATA].map(|requirement| {
            let Some((probe, time)) = self.slowest(requirement, now) else { return describe(None) };
            if !requirement.is_met(time) {
                let (name, when, limit) = (&probe.name, describe(time), requirement.limit);
                let text = format!("{kind}: {name} missed {limit:?} (recovery {when}); {pressure}");
                match pressure.explains(time, limit) {
                    true => tally.undecided.push(text),
                    false => tally.violations.push(format!("Unavailable: {text}")),
                }
                evidence.push(format!("the attempts of {}:", probe.name));
                evidence.extend(self.attempts(probe).iter().map(|it| format!("  {it}")));
            }
            describe(time)
        });
        let longest = latencies.into_iter().flatten().max();
        tally.measurements.push(format!(
            "recovery from {kind}: requests {requests}, metadata {metadata}; slowest request \
             {} ms, CPUs {idle_percent}% idle",
            longest.unwrap_or_default().as_millis()
        ));
        for &engine in &self.timed {
            let (name, latency) = (engine.name(), self.latency(engine, now));
            tally.measurements.push(format!("p99 of {name} with {kind}: {latency}"));
        }
        evidence
    }

    /// Returns the probe that recovered last, and its recovery time.
    fn slowest(
        &self,
        requirement: &Requirement,
        now: Duration,
    ) -> Option<(&Probe, Option<Duration>)> {
        let probes = self.probes.iter().filter(|it| it.requirement == requirement);
        let times = probes.map(|probe| (probe, self.recovery_time(probe, now)));
        times.max_by_key(|(_, time)| time.unwrap_or(Duration::MAX))
    }

    fn attempts(&self, probe: &Probe) -> Vec<Attempt> {
        probe.attempts.lock().iter().filter(|it| it.start >= self.fault_at).cloned().collect()
    }

    fn recovery_time(&self, probe: &Probe, now: Duration) -> Option<Duration> {
        probe.requirement.recovery_time(&self.attempts(probe), self.fault_at, now)
    }

    fn latency(&self, engine: Engine, now: Duration) -> Latency {
        let probes = self.probes.iter().filter(|it| it.client_engine == Some(engine));
        let attempts: Vec<_> = probes.flat_map(|it| it.attempts.lock().clone()).collect();
        Latency::measure(&attempts, self.fault_at, now)
    }
}
