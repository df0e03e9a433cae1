//! Splits a loaded keyspace from 4 to 256 tablets, and checks the cost to its clients and disks.
//!
//! Each of the three nodes holds every tablet, so nothing moves. An equally long period after the
//! splits shows what the same requests and the other workloads cost by themselves.

use super::{Injector, splits};
use crate::cluster::{Cluster, Engine, Progress, REPLICATION_FACTOR, gauge, require};
use crate::connection::exchange;
use crate::network::{CLIENT_PORT, address};
use crate::schedule::Trial;
use crate::security::{bearer, client_options};
use crate::system::{CpuTime, IDLE_PERCENT_MIN, PATIENCE, Result};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use treering_client::{Client, Keyspace};
use treering_random::Random;

const FIRST_COUNT: u32 = 4;
const LAST_COUNT: u32 = 256;
const LOADED_COUNT: u64 = 4096;
const LOADED_VALUE_BYTES: u64 = 8192;
/// The number of puts in flight during the load.
const LOADER_COUNT: u64 = 16;
/// A new key is written this often, whether or not the earlier ones have finished.
const INTERVAL: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// With less idle CPU time, requests queue behind the other workloads, so a slow write is measured
/// again without them.
const SHARED_IDLE_PERCENT_MIN: u64 = 20;
const REWRITTEN_PERCENT_MAX: f64 = 5.0;
/// The counters of all bytes that a node passes to its storage engine.
const WRITE_METRICS: [&str; 2] =
    ["treering_engine_written_bytes_total ", "treering_engine_bulk_loaded_bytes_total "];

/// Whether the other workloads run during a measurement.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Workloads {
    Running,
    Paused,
}

/// What a period of requests has cost.
struct Period {
    duration: Duration,
    longest_write: Duration,
    written_bytes: u64,
    idle_percent: u64,
}

/// The keyspace under test.
struct Subject {
    keyspace: Keyspace,
    /// The keys with lower numbers have been written.
    key_count: u64,
}

pub(super) fn run(injector: &mut Injector<'_>) -> Result<()> {
    for engine in injector.cluster.engines.clone() {
        if !grow(injector, engine, Workloads::Running)? {
            injector.cluster.dispatcher.set_paused(true);
            grow(injector, engine, Workloads::Paused)?;
            injector.cluster.dispatcher.set_paused(false);
        }
    }
    injector.count(Trial::Growth, true);
    Ok(())
}

/// Returns false if a write was slow, and the other workloads may have been the cause.
fn grow(injector: &mut Injector<'_>, engine: Engine, workloads: Workloads) -> Result<bool> {
    let (cluster, name) = (&mut *injector.cluster, format!("growing-{}", engine.name()));
    cluster.create_keyspace(&name, engine, FIRST_COUNT)?;
    cluster.wait("the cluster to come to rest", |cluster| cluster.status_at_rest().map(drop))?;
    let mut subject = Subject::load(cluster, &name)?;
    subject.verify(cluster, &name)?;
    cluster.note(format!("Growth of {name}"));
    let mut split_s = 0.0;
    let growth = subject.measure(cluster, |cluster| {
        let start = cluster.now();
        splits::split(cluster, &name, LAST_COUNT)?;
        split_s = (cluster.now() - start).as_secs_f64();
        cluster.wait("all replicas to finish", |cluster| require_finished(cluster, &name, engine))
    })?;
    cluster.note(format!("{name} has {LAST_COUNT} tablets"));
    let control = subject.measure(cluster, |it| it.watch(growth.duration, |_| false).map(drop))?;
    subject.verify(cluster, &name)?;
    cluster.drop_keyspace(&name)?;

    let data_bytes = LOADED_COUNT * LOADED_VALUE_BYTES * REPLICATION_FACTOR as u64;
    let extra_bytes = growth.written_bytes as f64 - control.written_bytes as f64;
    let percent = 100.0 * extra_bytes / data_bytes as f64;
    let suffix = if workloads == Workloads::Paused { ", other workloads paused" } else { "" };
    let text = format!(
        "Growth of {} in {split_s:.1} s: longest write {} ms ({} ms afterwards), {percent:.1}% \
         rewritten, CPUs {}% idle{suffix}",
        engine.name(),
        growth.longest_write.as_millis(),
        control.longest_write.as_millis(),
        growth.idle_percent
    );
    let tally = &mut *injector.tally;
    if percent >= REWRITTEN_PERCENT_MAX {
        tally.violations.push(format!("Rewritten: {text}"));
    }
    tally.measurements.push(text.clone());
    if growth.longest_write > PAUSE_MAX {
        if workloads == Workloads::Running && growth.idle_percent < SHARED_IDLE_PERCENT_MIN {
            return Ok(false);
        }
        match growth.idle_percent < IDLE_PERCENT_MIN || control.longest_write > PAUSE_MAX {
            true => tally.undecided.push(text),
            false => tally.violations.push(format!("Unavailable: {text}")),
        }
    }
    Ok(true)
}

/// Requires that every replica has done the background work of the splits.
fn require_finished(cluster: &Cluster, name: &str, engine: Engine) -> Progress {
    let (counter, count_min) = match engine {
        Engine::Quorum => ("tablets refined", LAST_COUNT),
        Engine::Raft => ("raft splits", LAST_COUNT - FIRST_COUNT),
    };
    cluster.status_at_rest()?.nodes.into_iter().try_for_each(|mut node| {
        node.gauges.retain(|it| it.keyspace == name);
        let count = gauge(&node, counter);
        require(count >= count_min.into(), format!("node {} has {count} {counter}", node.id))
    })
}

/// Returns a key and its value, which does not compress.
fn entry(number: u64) -> (Bytes, Bytes) {
    let word_count = if number < LOADED_COUNT { LOADED_VALUE_BYTES / 8 } else { 1 };
    let mut random = Random::scrambled(number);
    let value = (0..word_count).flat_map(|_| random.next_u64().to_le_bytes());
    (number.to_string().into(), value.collect())
}

/// Writes an entry and reads it back. Returns the latency of the write, including its retries.
async fn write(keyspace: Keyspace, number: u64) -> std::result::Result<Duration, String> {
    let ((key, value), start) = (entry(number), Instant::now());
    let describe = |error| format!("Growth: a request for key {number} failed: {error}");
    keyspace.put(key.clone(), value.clone()).await.map_err(describe)?;
    let latency = start.elapsed();
    let found = keyspace.get(key).await.map_err(describe)?;
    let is_found = found.value() == Some(&value[..]);
    require(is_found, format!("Growth: a read missed the write of key {number}")).map(|()| latency)
}

impl Subject {
    fn load(cluster: &mut Cluster, name: &str) -> Result<Subject> {
        let addresses = cluster.members().into_iter();
        let addresses = addresses.map(|it| format!("{}:{CLIENT_PORT}", address(it)));
        let client =
            Handle::current().block_on(Client::connect_with(addresses, client_options()))?;
        let keyspace = client.keyspace(name);
        let put = |(key, value)| {
            let keyspace = keyspace.clone();
            async move { keyspace.put(key, value).await }
        };
        for first in (0..LOADED_COUNT).step_by(LOADER_COUNT as usize) {
            // The nodes have little memory, so they may throttle this.
            cluster.wait("a keyspace to be loaded", |_| {
                let puts: JoinSet<_> = (first..first + LOADER_COUNT).map(entry).map(put).collect();
                let results = Handle::current().block_on(puts.join_all());
                results.into_iter().try_for_each(|it| it.map(drop).map_err(|it| it.to_string()))
            })?;
        }
        Ok(Subject { keyspace, key_count: LOADED_COUNT })
    }

    /// Sends requests while `action` runs, and fails if one of them does.
    fn measure(
        &mut self,
        cluster: &mut Cluster,
        action: impl FnOnce(&mut Cluster) -> Result<()>,
    ) -> Result<Period> {
        let (earlier_bytes, cpu_time) = (written_bytes(cluster)?, CpuTime::now()?);
        let (keyspace, first, start) = (self.keyspace.clone(), self.key_count, cluster.now());
        let (running, mut stop) = oneshot::channel::<()>();
        let requests = tokio::spawn(async move {
            let (mut ticks, mut writes) = (tokio::time::interval(INTERVAL), JoinSet::new());
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            while stop.try_recv() == Err(TryRecvError::Empty) {
                writes.spawn(write(keyspace.clone(), first + writes.len() as u64));
                ticks.tick().await;
            }
            writes.join_all().await.into_iter().collect::<std::result::Result<Vec<_>, _>>()
        });
        action(cluster)?;
        drop(running);
        let duration = cluster.now() - start;
        let latencies = Handle::current().block_on(requests)??;
        self.key_count += latencies.len() as u64;
        Ok(Period {
            duration,
            longest_write: latencies.into_iter().max().ok_or("Growth: no request was sent")?,
            written_bytes: written_bytes(cluster)? - earlier_bytes,
            idle_percent: CpuTime::now()?.idle_percent_since(cpu_time),
        })
    }

    /// Requires that a scan returns exactly the written entries.
    fn verify(&self, cluster: &mut Cluster, name: &str) -> Result<()> {
        let mut expected: BTreeMap<_, _> = (0..self.key_count).map(entry).collect();
        for found in cluster.read_keyspace(name)? {
            let value = expected.remove(&found.key);
            let is_expected = value.as_ref() == found.values.first().map(|it| &it.value);
            require(is_expected, format!("Growth: {name} has a wrong entry {:?}", found.key))?;
        }
        Ok(require(expected.is_empty(), format!("Growth: {name} lacks {} keys", expected.len()))?)
    }
}

/// Returns the sum of the [`WRITE_METRICS`] of all nodes.
fn written_bytes(cluster: &Cluster) -> Result<u64> {
    let mut sum = 0;
    let header = bearer().map_or(String::new(), |it| format!("authorization: {it}\r\n"));
    let request = format!("GET /metrics HTTP/1.0\r\n{header}\r\n");
    for machine in cluster.members() {
        let page = tokio::time::timeout(PATIENCE, exchange(machine, CLIENT_PORT, &request));
        let page = cluster.runtime.block_on(page)??;
        for name in WRITE_METRICS {
            let value = page.lines().find_map(|line| line.strip_prefix(name));
            sum += value.ok_or(format!("machine {machine} lacks {name}"))?.parse::<u64>()?;
        }
    }
    Ok(sum)
}
