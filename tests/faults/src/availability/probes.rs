//! Repeats requests at a fixed rate, and records their outcomes.
//!
//! An attempt does not wait for the previous one. Otherwise a request that is stuck on the impaired
//! node would hide that new requests succeed.

use super::recovery::{Attempt, METADATA, Outcome, REQUESTS, Requirement};
use crate::cluster::{Engine, Progress, REPLICATION_FACTOR, require};
use crate::connection::{Channel, channel};
use crate::keys::PlainKey;
use crate::network::{CLIENT_PORT, address};
use crate::security::client_options;
use crate::system::Result;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::Status;
use treering_client::Client;
use treering_client::proto::admin_client::AdminClient;
use treering_client::proto::{CreateKeyspaceRequest, DropKeyspaceRequest, Level};

/// The names of the keyspaces that the probes create begin with this. A failed probe may leave one.
pub(crate) const KEYSPACE_PREFIX: &str = "probe-";
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// A probe checks this often per interval whether its last attempt has failed, and then retries.
const TICK_COUNT: u32 = 3;
/// The interval that gives 50 latency samples per second in each keyspace.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(320);
/// A new keyspace costs every node much CPU time, so frequent changes would overload the machine.
const METADATA_INTERVAL: Duration = Duration::from_millis(1800);
const VALUE: &str = "probe";

/// One request that is repeated on one route.
pub(crate) struct Probe {
    pub(super) name: String,
    pub(super) requirement: &'static Requirement,
    /// The engine of the keyspace, if the route is the Rust client.
    pub(super) client_engine: Option<Engine>,
    pub(super) attempts: Mutex<Vec<Attempt>>,
    is_paused: AtomicBool,
}

impl Probe {
    fn has_just_failed(&self) -> bool {
        self.attempts.lock().last().is_some_and(|it| matches!(it.outcome, Outcome::Failed { .. }))
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Relaxed);
    }
}

#[derive(Clone)]
enum Route {
    /// The Rust client with its default options, which chooses the nodes and retries.
    Client(Client),
    /// Single attempts on one node.
    Node(Channel),
}

/// The probes of one fault. They end when this is dropped.
pub(crate) struct Probes {
    /// The start of the run.
    origin: Instant,
    probes: Vec<Arc<Probe>>,
    tasks: JoinSet<()>,
    lag_max: Arc<Mutex<Duration>>,
}

impl Probes {
    /// `now` is the time since the start of the run. Call all methods inside a Tokio runtime.
    pub(crate) fn new(now: Duration) -> Probes {
        let origin = Instant::now() - now;
        Probes { origin, probes: Vec::new(), tasks: JoinSet::new(), lag_max: Arc::default() }
    }

    /// Starts reads and writes of every tablet through a Rust client that knows all `machines`.
    /// With `is_sampling`, they are frequent enough for percentiles.
    pub(crate) fn add_client(
        &mut self,
        machines: &[usize],
        engines: &[Engine],
        is_sampling: bool,
    ) -> Result<()> {
        let addresses = machines.iter().map(|it| format!("{}:{CLIENT_PORT}", address(*it)));
        let client =
            Handle::current().block_on(Client::connect_with(addresses, client_options()))?;
        let interval = if is_sampling { SAMPLE_INTERVAL } else { REQUEST_INTERVAL };
        self.add_requests("the client", &Route::Client(client), engines, interval);
        Ok(())
    }

    /// Starts reads and writes of every tablet through the node on `machine`.
    pub(crate) fn add_node(&mut self, machine: usize, engines: &[Engine]) {
        let route = Route::Node(channel(machine));
        self.add_requests(&format!("machine {machine}"), &route, engines, REQUEST_INTERVAL);
    }

    /// Starts to create and drop keyspaces through the node on `machine`.
    pub(crate) fn add_metadata(&mut self, machine: usize) {
        let (channel, name) =
            (channel(machine), format!("metadata changes through machine {machine}"));
        let change = move |start: Duration| {
            let keyspace = format!("{KEYSPACE_PREFIX}{machine}-{}", start.as_micros());
            create_and_drop(channel.clone(), keyspace)
        };
        self.add(name, &METADATA, None, METADATA_INTERVAL, change);
    }

    fn add_requests(&mut self, via: &str, route: &Route, engines: &[Engine], interval: Duration) {
        for &engine in engines {
            let client_engine = matches!(route, Route::Client(_)).then_some(engine);
            for (tablet, key) in PlainKey::covering(engine.name(), via).iter().enumerate() {
                for (kind, is_write) in [("writes", true), ("reads", false)] {
                    let name = format!("{kind} of {} tablet {tablet} through {via}", engine.name());
                    let (route, key) = (route.clone(), key.clone());
                    let request = move |_| send(route.clone(), key.clone(), is_write);
                    self.add(name, &REQUESTS, client_engine, interval, request);
                }
            }
        }
    }

    fn add<F: Future<Output = Progress> + Send + 'static>(
        &mut self,
        name: String,
        requirement: &'static Requirement,
        client_engine: Option<Engine>,
        interval: Duration,
        request: impl Fn(Duration) -> F + Send + 'static,
    ) {
        let (attempts, is_paused) = Default::default();
        let probe = Arc::new(Probe { name, requirement, client_engine, attempts, is_paused });
        // Multiples of the golden ratio spread the requests evenly. Metadata changes begin at once.
        let phase = if *requirement == REQUESTS { self.probes.len() as f64 * 0.618 } else { 0.0 };
        let offset = interval.mul_f64(phase.fract());
        self.probes.push(Arc::clone(&probe));
        let (origin, lag_max) = (self.origin, Arc::clone(&self.lag_max));
        self.tasks.spawn(async move {
            let mut ticks =
                tokio::time::interval_at(Instant::now() + offset, interval / TICK_COUNT);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            let mut in_flight = JoinSet::new();
            for tick in 0.. {
                let lag = ticks.tick().await.elapsed();
                let is_due = tick % TICK_COUNT == 0 || probe.has_just_failed();
                if !is_due || probe.is_paused.load(Relaxed) {
                    continue;
                }
                let (probe, start) = (Arc::clone(&probe), origin.elapsed());
                let (mut lag_max, mut attempts) = (lag_max.lock(), probe.attempts.lock());
                *lag_max = lag.max(*lag_max);
                let (index, response) = (attempts.len(), request(start));
                attempts.push(Attempt { start, outcome: Outcome::Pending });
                drop(attempts);
                in_flight.spawn(async move {
                    let (result, end) = (response.await, origin.elapsed());
                    probe.attempts.lock()[index].outcome = match result {
                        Ok(()) => Outcome::Succeeded { end },
                        Err(error) => Outcome::Failed { end, error },
                    };
                });
            }
        });
    }

    /// Requires that every probe has succeeded at least once.
    pub(crate) fn require_successes(&self) -> Progress {
        self.iter().try_for_each(|probe| {
            let attempts = probe.attempts.lock();
            let last = attempts.last().map(Attempt::to_string).unwrap_or_default();
            require(
                attempts.iter().any(|it| it.latency().is_some()),
                format!("{}: {last}", probe.name),
            )
        })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Probe> {
        self.probes.iter().map(Arc::as_ref)
    }

    /// Returns the start of the first attempt after `since` that has failed or stalled by `now`.
    pub(crate) fn first_interruption(&self, since: Duration, now: Duration) -> Option<Duration> {
        let attempts = self.iter().flat_map(|probe| probe.attempts.lock().clone());
        attempts
            .filter(|it| it.start >= since && it.is_interrupted(since, now))
            .map(|it| it.start)
            .min()
    }

    /// Returns the longest time by which an attempt began late since the last call. That shows a
    /// starved machine.
    pub(crate) fn take_lag_max(&self) -> Duration {
        std::mem::take(&mut *self.lag_max.lock())
    }
}

async fn send(route: Route, key: PlainKey, is_write: bool) -> Progress {
    match route {
        Route::Client(client) => {
            let keyspace = client.keyspace(&key.keyspace);
            let result = match is_write {
                true => keyspace.put(key.name, VALUE).await.map(drop),
                false => keyspace.get(key.name).await.map(drop),
            };
            result.map_err(|error| error.to_string())
        }
        Route::Node(channel) if is_write => {
            key.put(channel, VALUE, Level::Quorum).await.map_err(describe)
        }
        Route::Node(channel) => key.get(channel).await.map(drop).map_err(describe),
    }
}

async fn create_and_drop(channel: Channel, name: String) -> Progress {
    let mut admin = AdminClient::new(channel);
    let request = CreateKeyspaceRequest {
        name: name.clone(),
        replicas: REPLICATION_FACTOR as u32,
        tablets: 1,
        ..CreateKeyspaceRequest::default()
    };
    admin.create_keyspace(request).await.map_err(|it| format!("create: {}", describe(it)))?;
    let result = admin.drop_keyspace(DropKeyspaceRequest { name, refuse_loss: false }).await;
    result.map(drop).map_err(|it| format!("drop: {}", describe(it)))
}

fn describe(status: Status) -> String {
    status.message().to_owned()
}
