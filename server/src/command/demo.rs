//! `treering demo`: a temporary cluster of child processes on this machine.
//!
//! The foreground process supervises the nodes. `demo kill` and `demo restart` reach it through a
//! control socket, so a restarted node is still its child and ends with it.

mod control;
mod node;

use clap::{Args, value_parser};
use control::{Action, Connection, Listener};
use futures_util::future::select_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use node::DemoNode;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use treering_cli::base::exit::{Exit, Result};
use treering_cli::base::output;
use treering_dataplane::base::wire::v1::StatusRequest;
use treering_dataplane::base::wire::v1::admin_client::AdminClient;
use treering_dataplane::net::dial::Dialer;

const DEFAULT_HOST: &str = "127.0.0.1";
const DEFAULT_PORT: u16 = 4200;
/// The distance between the client ports of consecutive nodes.
const PORT_STEP: u16 = 10;
/// The nodes serve the DynamoDB API on the first free ports of this range.
const DYNAMODB_PORTS: Range<u16> = 8000..9000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The arguments of `treering demo`.
#[derive(Args, Debug)]
pub(super) struct DemoCommand {
    /// Number of nodes, from 1 to 9
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 3,
        value_parser = value_parser!(u16).range(1..=9)
    )]
    nodes: u16,
    /// Client port of node 1. Each further node adds 10, and a node's peer port is its client port
    /// plus 1
    #[arg(
        long,
        default_value_t = DEFAULT_PORT,
        value_parser = value_parser!(u16).range(1..),
        global = true
    )]
    port: u16,
    /// Loopback address to listen on
    #[arg(
        long,
        env = "TREERING_DEMO_HOST",
        value_name = "IP",
        default_value = DEFAULT_HOST,
        global = true
    )]
    host: IpAddr,
    #[command(subcommand)]
    action: Option<Action>,
}

impl DemoCommand {
    /// Runs the cluster until a signal arrives, or sends an action to the running one.
    pub(super) async fn run(self) -> Result<()> {
        if !self.host.is_loopback() {
            return Err(Exit::Usage.with_message(format!(
                "--host {} is not a loopback address; the demo has no authentication, so use \
                 `treering serve` for a cluster on a network",
                self.host
            )));
        }
        let first = SocketAddr::new(self.host, self.port);
        if let Some(action) = self.action {
            return output::print_line(&control::send(first, action).await?);
        }
        let addresses = self.free_addresses()?;
        let mut listener = Listener::bind(first)?;
        let stop = stop_signal()?;
        let directory = tempfile::Builder::new().prefix("treering-demo-").tempdir();
        let directory = directory.map_err(|error| {
            Exit::Failed.with_message(format!(
                "cannot create the data directory: {error}; set TMPDIR to a writable directory"
            ))
        })?;
        let path = directory.path().to_owned();
        let nodes =
            (1..).zip(addresses).map(|(id, address)| DemoNode::new(id, address, first, &path));
        let mut nodes: Vec<DemoNode> = nodes.collect();
        if cfg!(feature = "dynamodb") {
            for (node, address) in nodes.iter_mut().zip(self.free_dynamodb_addresses()) {
                node.dynamodb = Some(address);
            }
        }
        let result = tokio::select! {
            () = stop => Ok(()),
            Err(error) = self.supervise(&mut nodes, &mut listener, &path) => Err(error),
        };
        for node in &mut nodes {
            node.kill().await;
        }
        let removal = directory.close().map_err(|error| {
            Exit::Failed.with_message(format!("cannot remove the demo's data: {error}"))
        });
        result.and(removal)?;
        // After SIGHUP, the terminal is gone.
        let _ = output::print("\nstopped the nodes and removed their data\n");
        Ok(())
    }

    /// Returns the client address of each node, after checking that all ports are free.
    fn free_addresses(&self) -> Result<Vec<SocketAddr>> {
        let port_count = PORT_STEP * (self.nodes - 1) + 1;
        let Some(last_port) = self.port.checked_add(port_count) else {
            let message = format!("--port must be at most {}", u16::MAX - port_count);
            return Err(Exit::Usage.with_message(format!("{message} for {} nodes", self.nodes)));
        };
        let client_ports = (self.port..last_port).step_by(PORT_STEP.into());
        for port in client_ports.clone().flat_map(|port| [port, port + 1]) {
            let address = SocketAddr::new(self.host, port);
            if let Err(error) = TcpListener::bind(address) {
                return Err(Exit::Failed.with_message(format!(
                    "cannot listen on {address}: {error}; stop the node, demo or other program \
                     that uses this port, or choose other ports with --port"
                )));
            }
        }
        Ok(client_ports.map(|port| SocketAddr::new(self.host, port)).collect())
    }

    fn free_dynamodb_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let own_ports = self.port..self.port.saturating_add(PORT_STEP * self.nodes);
        let ports = DYNAMODB_PORTS.filter(move |port| !own_ports.contains(port));
        ports
            .map(|port| SocketAddr::new(self.host, port))
            .filter(|it| TcpListener::bind(it).is_ok())
    }

    /// Starts the nodes, and then reports their exits and executes actions. Returns only an error.
    async fn supervise(
        &self,
        nodes: &mut [DemoNode],
        listener: &mut Listener,
        directory: &Path,
    ) -> Result<Infallible> {
        output::print("starting a temporary cluster...\n")?;
        // Nodes get their IDs in the order in which they join.
        for node in nodes.iter_mut() {
            node.start().await.map_err(|message| Exit::Failed.with_message(message))?;
        }
        let (first, node_count) = (nodes[0].address, nodes.len());
        tokio::select! {
            formed = wait_until_formed(first, node_count) => formed?,
            (_, exit) = next_exit(nodes) => return Err(Exit::Failed.with_message(exit)),
        }
        output::print(self.banner(nodes, directory))?;

        // Each entry belongs to a process that is starting, so there is at most one per node.
        let mut restarts = FuturesUnordered::new();
        loop {
            tokio::select! {
                (id, exit) = next_exit(nodes) => self.report_exit(id, &exit),
                Some(()) = restarts.next() => {}
                Some((action, connection)) = listener.accept() => {
                    restarts.extend(self.execute(action, connection, nodes).await);
                }
            }
        }
    }

    /// Executes an action. For a restart, returns a future that responds once the node serves.
    async fn execute(
        &self,
        action: Action,
        connection: Connection,
        nodes: &mut [DemoNode],
    ) -> Option<impl Future<Output = ()> + use<>> {
        let (Action::Kill { id } | Action::Restart { id }) = action;
        let node_count = nodes.len();
        let Some(node) = nodes.iter_mut().find(|node| node.id == id) else {
            let message = format!("the demo has no node {id}; its nodes are 1 to {node_count}");
            connection.respond(Err(message)).await;
            return None;
        };
        let was_running = node.kill().await;
        if let Action::Kill { .. } = action {
            if was_running {
                self.report_exit(id, &format!("node {id} was killed"));
            }
            let outcome = if was_running { "was killed" } else { "is already down" };
            connection.respond(Ok(format!("node {id} {outcome}"))).await;
            return None;
        }
        let starting = node.start();
        let (address, process_id) = (node.address, node.process_id());
        Some(async move {
            let result = starting.await.map(|()| format!("node {id} is serving at {address}"));
            if let Ok(message) = &result {
                report(&format!("{message}, as process {process_id}"));
            }
            connection.respond(result).await;
        })
    }

    fn report_exit(&self, id: u16, exit: &str) {
        report(&format!("{exit}; to bring it back, run: {}", self.action_line("restart", id)));
    }

    /// Returns the command line that applies an action to a node of this demo.
    fn action_line(&self, action: &str, id: u16) -> String {
        let mut line = format!("{} demo {action} {id}", program_name());
        if self.host.to_string() != DEFAULT_HOST {
            line += &format!(" --host {}", self.host);
        }
        if self.port != DEFAULT_PORT {
            line += &format!(" --port {}", self.port);
        }
        line
    }

    fn banner(&self, nodes: &[DemoNode], directory: &Path) -> String {
        let width = nodes.iter().map(|node| node.address.to_string().len()).max().unwrap_or(0);
        let mut lines =
            vec![String::new(), format!("  node  {:width$}  pid      console", "address")];
        for node @ DemoNode { id, address, .. } in nodes {
            let (text, pid) = (address.to_string(), node.process_id());
            lines.push(format!("  {id:<4}  {text:width$}  {pid:<7}  http://{address}/console/"));
        }
        let addresses: Vec<String> = nodes.iter().map(|node| node.address.to_string()).collect();
        let (program, victim) = (program_name(), self.nodes.min(2));
        let directory = crate::base::text::escape_message(&directory.display().to_string());
        lines.extend([
            format!("\nThe data and the logs are in {directory}. In another terminal, try:\n"),
            format!("  export TREERING_NODE='{}'", addresses.join(",")),
            format!("  {program} put oak '600 years'"),
            format!("  {program} get oak"),
            format!("  {}", self.action_line("kill", victim)),
            format!("  {program} status"),
            format!("  {}", self.action_line("restart", victim)),
        ]);
        let endpoints = Vec::from_iter(nodes.iter().filter_map(|node| node.dynamodb));
        if let Some(first) = endpoints.first() {
            let ports = Vec::from_iter(endpoints.iter().map(|it| it.port().to_string())).join(", ");
            lines.extend([
                format!("\nThe DynamoDB API (ports: {ports}) accepts any credentials:\n"),
                format!("  export AWS_ENDPOINT_URL_DYNAMODB='http://{first}'"),
                format!("  export AWS_ENDPOINT_URL_DYNAMODB_STREAMS='http://{first}'"),
            ]);
        }
        lines.push("\nThe cluster is ready. Press Ctrl-C to stop it and remove its data.\n".into());
        lines.join("\n")
    }
}

/// Prints an event. The cluster keeps running even if standard output fails.
fn report(message: &str) {
    let _ = output::print_line(message);
}

/// Returns the name under which the program was started, which may be a path outside of `PATH`.
fn program_name() -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    let name = std::env::args_os().next().and_then(|name| name.into_string().ok());
    name.filter(|name| name.chars().all(is_plain)).unwrap_or_else(|| "treering".to_owned())
}

/// Installs the signal handlers, and returns a future that resolves on the first signal.
fn stop_signal() -> Result<impl Future<Output = ()>> {
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
        SignalKind::quit(),
    ];
    let signals: std::io::Result<Vec<_>> = kinds.into_iter().map(signal).collect();
    let mut signals = signals.map_err(|error| {
        Exit::Failed.with_message(format!("cannot install the signal handlers: {error}"))
    })?;
    Ok(async move {
        select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    })
}

/// Waits until a running node exits. Returns its ID and a description of the exit.
async fn next_exit(nodes: &mut [DemoNode]) -> (u16, String) {
    let exits = nodes.iter_mut().map(|node| Box::pin(async { (node.id, node.exited().await) }));
    select_all(exits).await.0
}

/// Waits until all tablets have their replicas and the metadata group has its voters. From 3 nodes
/// up, the cluster then survives the loss of any node.
async fn wait_until_formed(address: SocketAddr, node_count: usize) -> Result<()> {
    let voter_count = [5, 3].into_iter().find(|count| *count <= node_count).unwrap_or(1);
    let channel = Dialer::default().dial(&address.to_string()).map_err(super::command_error)?;
    let mut admin = AdminClient::new(channel);
    loop {
        let request = StatusRequest { at_rest: true, ..StatusRequest::default() };
        // A failure that lasts means that the node has exited, which the caller detects.
        if let Ok(status) = admin.status(request).await {
            let nodes = status.into_inner().nodes;
            if nodes.iter().filter(|node| !node.is_down).count() >= node_count
                && nodes.iter().filter(|node| node.is_voter).count() >= voter_count
            {
                return Ok(());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
