//! The flags that select a cluster, and the calls to the nodes that they name.

use super::errors::{Effect, classify_status, explain};
use super::routes::route_request;
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::output;
use clap::Args;
use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_types::StatusExt;
use treering_client::proto::admin_client::AdminClient;
use treering_client::proto::{RouteResponse, StatusRequest, StatusResponse};
use treering_client::unstable::{self, Failover};
use treering_client::wire::{MESSAGE_BYTES_MAX, kv_client};
use treering_client::{Client, Dialer, Options};

/// The connection and output options shared by all client commands.
#[derive(Args, Clone, Debug)]
pub struct Target {
    /// Client addresses of nodes, comma-separated or repeated; the first healthy one is used
    #[arg(
        long,
        env = "TREERING_NODE",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:4200",
        value_delimiter = ',',
        global = true
    )]
    node: Vec<String>,
    /// CA certificates (PEM) for verifying the nodes; enables TLS
    #[arg(long, env = "TREERING_CA", value_name = "FILE", global = true)]
    ca: Option<PathBuf>,
    /// Client certificate (PEM), for nodes that require mutual TLS; requires --key-file and --ca
    #[arg(
        long,
        env = "TREERING_CERTIFICATE",
        value_name = "FILE",
        requires = "key_file",
        requires = "ca",
        global = true
    )]
    certificate: Option<PathBuf>,
    /// Private key (PEM) of the client certificate
    #[arg(
        long,
        env = "TREERING_KEY",
        value_name = "FILE",
        requires = "certificate",
        global = true
    )]
    key_file: Option<PathBuf>,
    /// Access token, for nodes that require one
    #[arg(
        long,
        env = "TREERING_TOKEN",
        value_name = "TOKEN",
        hide_env_values = true,
        global = true
    )]
    token: Option<String>,
    /// Print JSON, one document per line; bytes that are not UTF-8 appear in hexadecimal, under
    /// keys such as `value_hex`
    #[arg(long, global = true)]
    pub json: bool,
}

/// Calls a unary method with [`Target::call`], and returns its response. The last argument names
/// the features that nodes of earlier versions lack, if they lack the method.
#[macro_export]
macro_rules! call {
    ($target:expr, $effect:ident, $client:path, $method:ident($message:expr) $(, $new:expr)?) => {{
        let send = async |channel, request| {
            let response = $client(channel).$method(request).await.map(tonic::Response::into_inner);
            response$(.map_err($crate::connection::requires_upgrade($new)))?
        };
        $target.call($crate::connection::Effect::$effect, $message, send).await
    }};
}
pub use call;

impl Target {
    /// Returns the addresses given with `--node`.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.node.iter().map(|address| address.trim()).filter(|address| !address.is_empty())
    }

    /// Returns a target that tries `addresses` after those in `--node`.
    pub(super) fn with_fallbacks(&self, addresses: impl Iterator<Item = String>) -> Target {
        let mut target = self.clone();
        target.node.extend(addresses.filter(|address| !self.node.contains(address)));
        target
    }

    /// Fails if several nodes were given to `command`, whose result depends on the node.
    pub fn require_one_node(&self, command: &str) -> Result<()> {
        match self.addresses().count() {
            0 | 1 => Ok(()),
            count => Err(Exit::Usage.with_message(format!(
                "`{command}` operates on one node, but {count} were given; choose one with --node"
            ))),
        }
    }

    /// Prints the result of a command: `document` with `--json`, and otherwise the escaped `text`.
    pub fn print(&self, document: &serde_json::Value, text: impl Display) -> Result<()> {
        if self.json { output::print_json(document) } else { output::print(text) }
    }

    /// Like [`Target::print`], for a text of one line that is not escaped yet.
    pub fn print_line(&self, document: &serde_json::Value, line: &str) -> Result<()> {
        if self.json { output::print_json(document) } else { output::print_line(line) }
    }

    /// Returns the TLS configuration.
    pub(crate) fn dialer(&self) -> Dialer {
        let identity = self.certificate.clone().zip(self.key_file.clone());
        Dialer { authorities: self.ca.clone(), identity }
    }

    /// Returns a client of the cluster with the ID `cluster`, or of any cluster if that is 0. Its
    /// transfers give up after `retry_for` without progress.
    pub(crate) fn client(&self, cluster: u64, retry_for: Duration) -> Result<Client> {
        let seeds: Vec<String> = self.addresses().map(str::to_owned).collect();
        if seeds.is_empty() {
            return Err(Exit::Usage.with_message("--node is empty; specify HOST:PORT"));
        }
        let mut options = Options::default();
        (options.dialer, options.timeout) = (self.dialer(), retry_for);
        options.token = self.token.as_ref().map(|token| token.trim().to_owned());
        let client = unstable::new_client(seeds, options, cluster);
        match unstable::request(&client, ()) {
            Ok(_) => Ok(client),
            Err(_) => Err(CommandError::setting("token", "contains invalid characters")),
        }
    }

    /// Returns the attempts of a call to the nodes in `--node`.
    pub(crate) fn failover(&self, response_timeout: Duration) -> Result<Failover> {
        Ok(Failover::seeds(&self.client(0, Duration::ZERO)?, response_timeout))
    }

    /// Sends `message` to the first node that is serving, and fails over as `effect` allows.
    pub async fn call<M: Clone, T>(
        &self,
        effect: Effect,
        message: M,
        mut send: impl AsyncFnMut(Channel, Request<M>) -> std::result::Result<T, Status>,
    ) -> Result<T> {
        let attempt = async |channel, request| match send(channel, request).await {
            Ok(response) => Ok(Ok(response)),
            Err(status) => match classify_status(&status, effect) {
                CommandError { exit: Exit::Unreachable, .. } => Err(status),
                CommandError { exit: Exit::Unavailable, .. }
                    if effect != Effect::Change || status.get_details_retry_info().is_some() =>
                {
                    Err(status)
                }
                error => Ok(Err(error)),
            },
        };
        self.failover(Duration::MAX)?.call(message, attempt).await.map_err(explain)?
    }

    /// Fetches the status of the cluster.
    pub async fn status(&self, request: StatusRequest) -> Result<StatusResponse> {
        let request = StatusRequest { knows_splits: true, ..request };
        call!(self, Read, admin_client, status(request))
    }

    /// Fetches the routing table of a keyspace.
    pub async fn route(&self, keyspace: &str) -> Result<RouteResponse> {
        call!(self, Read, kv_client, route(route_request(keyspace)))
    }
}

/// Returns a client that accepts the status of the largest cluster.
pub fn admin_client(channel: Channel) -> AdminClient<Channel> {
    AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}
