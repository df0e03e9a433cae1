//! Measures a three-node cluster under overload: goodput, outcomes, latency and peak memory.
//!
//! The phases are: the peak, with a bounded number of puts in flight; 3 and 10 times that rate; and
//! no limit at all. Each starts on a new cluster, because compaction costs more as the data grows,
//! and is followed by 3 s at 20% of the peak. Puts that back-pressure keeps the client from sending
//! are counted as held back.

use crate::Result;
use crate::process::ServerProcess;
use bytes::Bytes;
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic_types::StatusExt;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::pipe_request::Operation;
use treering_server::base::wire::v1::pipe_response::Outcome;
use treering_server::base::wire::v1::{PipeRequest, PutRequest};

/// The client's own limit on open unary calls of one connection.
const CALL_COUNT_MAX: usize = 1000;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The `treering` program to measure
    program: PathBuf,
    /// The --memory setting of each node
    #[arg(long, default_value = "256MiB")]
    memory: String,
    /// Number of nodes
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Client connections, spread over the nodes
    #[arg(long, default_value_t = 24)]
    connections: usize,
    /// Size of a value
    #[arg(long, default_value_t = 64_000)]
    value_bytes: usize,
    /// Puts in flight on each connection while the peak is measured
    #[arg(long, default_value_t = 2)]
    depth: usize,
    /// Duration of each loaded phase
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Use unary calls instead of one Pipe for each connection
    #[arg(long)]
    unary: bool,
    /// Kill the last node before the load starts
    #[arg(long)]
    node_down: bool,
}

/// The load that a phase offers: a fixed number of puts in flight, a fixed rate, or no limit.
#[derive(Clone, Copy)]
enum Load {
    InFlight(usize),
    PerSecond(f64),
    Unlimited,
}

/// The state and the results of one phase.
struct Phase {
    end: Instant,
    value: Bytes,
    sent_count: Cell<u64>,
    outcomes: RefCell<BTreeMap<String, u64>>,
    /// The latencies of the puts that succeeded before `end`.
    latencies: RefCell<Vec<Duration>>,
}

impl Phase {
    fn next_put(&self) -> Result<PutRequest> {
        self.sent_count.set(self.sent_count.get() + 1);
        let key = getrandom::u64().map_err(|error| error.to_string())?.to_string().into();
        Ok(PutRequest { key, value: self.value.clone(), ..PutRequest::default() })
    }

    fn record(&self, send_time: Instant, error: Option<String>) {
        if error.is_none() && Instant::now() < self.end {
            self.latencies.borrow_mut().push(send_time.elapsed());
        }
        *self.outcomes.borrow_mut().entry(error.unwrap_or("OK".to_owned())).or_default() += 1;
    }

    /// Waits until put `number` of a connection is due. Returns false once the phase is over.
    async fn wait_until_due(&self, start: Instant, number: u64, load: Load) -> bool {
        if let Load::PerSecond(rate) = load {
            let due = start + Duration::from_secs_f64(number as f64 / rate);
            tokio::time::sleep_until(due.min(self.end).into()).await;
        }
        Instant::now() < self.end
    }
}

async fn run_pipe(mut client: KvClient<Channel>, phase: Rc<Phase>, load: Load) -> Result<()> {
    let in_flight_slots =
        Semaphore::new(if let Load::InFlight(count) = load { count } else { 1 << 30 });
    let (requests, queue) = mpsc::channel(16);
    let mut responses = client.pipe(ReceiverStream::new(queue)).await?.into_inner();
    let (sent, start) = (RefCell::new(HashMap::new()), Instant::now());
    let sending = async {
        let requests = requests;
        for id in 1.. {
            in_flight_slots.acquire().await?.forget();
            if !phase.wait_until_due(start, id, load).await {
                break;
            }
            let Ok(permit) = requests.reserve().await else { break };
            sent.borrow_mut().insert(id, Instant::now());
            let operation = Some(Operation::Put(phase.next_put()?));
            permit.send(PipeRequest { id, operation, extended_operation: None });
        }
        Result::Ok(())
    };
    let receiving = async {
        while let Some(response) = responses.message().await? {
            in_flight_slots.add_permits(1);
            let error = match response.outcome {
                Some(Outcome::Error(error)) => Some(error.reason().as_str_name()),
                _ => None,
            };
            let sent = sent
                .borrow_mut()
                .remove(&response.id)
                .ok_or("received a response with an unknown ID")?;
            phase.record(
                sent,
                error.map(|reason| reason.trim_start_matches("ERROR_REASON_").to_owned()),
            );
        }
        Ok(())
    };
    tokio::try_join!(sending, receiving).map(drop)
}

async fn run_unary(client: KvClient<Channel>, phase: Rc<Phase>, load: Load) -> Result<()> {
    let count = if let Load::InFlight(count) = load { count } else { CALL_COUNT_MAX };
    let (in_flight_slots, start) = (Arc::new(Semaphore::new(count)), Instant::now());
    for number in 1.. {
        let slot = Arc::clone(&in_flight_slots).acquire_owned().await?;
        if !phase.wait_until_due(start, number, load).await {
            break;
        }
        let (mut client, put, phase) = (client.clone(), phase.next_put()?, Rc::clone(&phase));
        tokio::task::spawn_local(async move {
            let send_time = Instant::now();
            let reason = |status: tonic::Status| match status.get_details_error_info() {
                Some(info) => info.reason,
                None => format!("{:?}: {}", status.code(), status.message()),
            };
            phase.record(send_time, client.put(put).await.err().map(reason));
            drop(slot);
        });
    }
    drop(in_flight_slots.acquire_many(count as u32).await?);
    Ok(())
}

/// Runs one phase, prints its line and returns its goodput in puts per second.
async fn run_phase(
    arguments: &Arguments,
    nodes: &[ServerProcess],
    name: &str,
    load: Load,
    seconds: u64,
) -> Result<f64> {
    let mut value = vec![0; arguments.value_bytes];
    getrandom::fill(&mut value).map_err(|error| error.to_string())?;
    let mut clients = Vec::new();
    for node in nodes.iter().cycle().take(arguments.connections) {
        clients.push(KvClient::connect(format!("http://{}", node.client_address)).await?);
    }
    let phase = Rc::new(Phase {
        end: Instant::now() + Duration::from_secs(seconds),
        value: value.into(),
        sent_count: Cell::new(0),
        outcomes: RefCell::default(),
        latencies: RefCell::default(),
    });
    let connection_load = match load {
        Load::PerSecond(rate) => Load::PerSecond(rate / arguments.connections as f64),
        other => other,
    };
    let connections = clients.into_iter().map(async |client| match arguments.unary {
        true => run_unary(client, Rc::clone(&phase), connection_load).await,
        false => run_pipe(client, Rc::clone(&phase), connection_load).await,
    });
    join_all(connections).await.into_iter().collect::<Result<()>>()?;
    let mut outcomes = phase.outcomes.take();
    if let Load::PerSecond(rate) = load {
        let due_count = (rate * seconds as f64) as u64;
        outcomes.insert("held back".to_owned(), due_count.saturating_sub(phase.sent_count.get()));
    }
    let mut latencies = phase.latencies.take();
    latencies.sort_unstable();
    let percentile_ms = |percent: usize| {
        latencies.get(latencies.len() * percent / 100).map_or(0, Duration::as_millis)
    };
    let goodput = latencies.len() as f64 / seconds as f64;
    println!(
        "{name:<9} {goodput:>7.0}/s  p50 {:>5} ms  p99 {:>5} ms  drained in {:.1} s  \
         peak MiB {:?}  {outcomes:?}",
        percentile_ms(50),
        percentile_ms(99),
        phase.end.elapsed().as_secs_f64(),
        nodes.iter().filter_map(|node| node.process.peak_rss_mib()).collect::<Vec<_>>(),
    );
    Ok(goodput)
}

/// Runs a phase on a new cluster, then a lightly loaded phase on the same one. Returns the goodput.
async fn measure(arguments: &Arguments, name: &str, load: Load, peak: Option<f64>) -> Result<f64> {
    let mut nodes = Vec::new();
    for _ in 0..arguments.nodes {
        let seed = nodes.first();
        nodes.push(ServerProcess::start(&arguments.program, &arguments.memory, seed, &[]).await?);
    }
    let first = nodes.first().ok_or("at least one node is required")?;
    Command::new(&arguments.program)
        .args(["status", "--wait", "--node", &first.client_address])
        .output()?;
    if arguments.node_down {
        nodes.pop();
    }
    let goodput = run_phase(arguments, &nodes, name, load, arguments.seconds).await?;
    let light_load = Load::PerSecond(peak.unwrap_or(goodput) / 5.0);
    run_phase(arguments, &nodes, "  after", light_load, 3).await?;
    Ok(goodput)
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    let phases = async {
        let peak = measure(arguments, "peak", Load::InFlight(arguments.depth), None).await?;
        for (name, load) in [
            ("3x", Load::PerSecond(3.0 * peak)),
            ("10x", Load::PerSecond(10.0 * peak)),
            ("unlimited", Load::Unlimited),
        ] {
            measure(arguments, name, load, Some(peak)).await?;
        }
        Ok(())
    };
    tokio::task::LocalSet::new().run_until(phases).await
}
