//! The connection of a command to the cluster: addresses, credentials and failover.

use super::exit::{CommandError, Exit, Result};
use crate::base::error::Error;
use crate::base::wire::WATCH_GAP_REASON;
use crate::net::dial::Dialer;
use clap::Args;
use std::collections::VecDeque;
use std::error::Error as _;
use std::path::PathBuf;
use std::time::Duration;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_types::StatusExt;

/// The timeout of a node's health check while other nodes remain to be tried.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of the last node's health check.
const LAST_PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// The connection and output options shared by all client commands.
#[derive(Args, Clone, Debug)]
pub(super) struct Target {
    /// Client addresses of nodes, comma-separated or repeated; tried in order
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
    pub(super) json: bool,
}

/// The side effect of a request, which determines whether it may be retried on another node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Effect {
    /// Changes nothing. It is resent after a lost connection or a temporary rejection.
    Read,
    /// Writes a key. It is resent only after a rejection that guarantees that nothing was written.
    Write,
    /// Changes the cluster or a node. It is never resent.
    Change,
}

/// The result of a health check.
enum Probe {
    Serving(Channel),
    /// The node is starting or shutting down.
    NotServing(Channel),
    Unreachable(String),
}

impl Target {
    /// Returns the addresses given with `--node`.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.node.iter().map(|address| address.trim()).filter(|address| !address.is_empty())
    }

    /// Fails if several nodes were given to `command`, whose result depends on the node.
    pub(super) fn require_one_node(&self, command: &str) -> Result<()> {
        match self.addresses().count() {
            0 | 1 => Ok(()),
            count => Err(Exit::Usage.with_message(format!(
                "`{command}` operates on one node, but {count} were given; choose one with --node"
            ))),
        }
    }

    /// Sends `message` to the first node that is serving, and fails over as `effect` allows.
    ///
    /// Each node gets a health check first. A node that fails it has never seen the request, so
    /// even a write can safely go elsewhere. Nodes that are not serving are tried last.
    pub(super) async fn call<M: Clone, T>(
        &self,
        effect: Effect,
        message: M,
        send: impl AsyncFn(Channel, Request<M>) -> std::result::Result<T, Status>,
    ) -> Result<T> {
        let mut candidates: VecDeque<_> = self.addresses().map(|address| (address, None)).collect();
        if candidates.is_empty() {
            return Err(Exit::Usage.with_message("--node is empty; specify HOST:PORT"));
        }
        let (mut unreachable, mut rejection) = (Vec::new(), None);
        while let Some((address, channel)) = candidates.pop_front() {
            let timeout = if candidates.is_empty() { LAST_PROBE_TIMEOUT } else { PROBE_TIMEOUT };
            let channel = match channel {
                Some(channel) => channel,
                None => match self.probe(address, timeout).await? {
                    Probe::Serving(channel) => channel,
                    Probe::NotServing(channel) => {
                        candidates.push_back((address, Some(channel)));
                        continue;
                    }
                    Probe::Unreachable(cause) => {
                        unreachable.push(format!("{address} ({cause})"));
                        continue;
                    }
                },
            };
            let status = match send(channel, self.request(message.clone())?).await {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            let error = classify_status(&status, effect);
            match error.exit {
                Exit::Unreachable => unreachable.push(format!("{address} ({})", cause(&status))),
                Exit::Unavailable if effect != Effect::Change => rejection = Some(error),
                _ => return Err(error),
            }
        }
        Err(rejection.unwrap_or_else(|| {
            Exit::Unreachable.with_message(format!(
                "cannot reach any node: {}; start one with `treering serve`, or specify another \
                 with --node HOST:PORT. If the node uses TLS, pass --ca and connect by a name in \
                 its certificate. A running node may be waiting for its cluster; see its log",
                unreachable.join(", ")
            ))
        }))
    }

    async fn probe(&self, address: &str, timeout: Duration) -> Result<Probe> {
        let channel = self.dial(address)?;
        let mut health = HealthClient::new(channel.clone());
        let check = health.check(self.request(HealthCheckRequest::default())?);
        Ok(match tokio::time::timeout(timeout, check).await {
            Err(_) => Probe::Unreachable(format!("no response in {} s", timeout.as_secs())),
            Ok(Err(status)) if is_connection_error(&status) => Probe::Unreachable(cause(&status)),
            Ok(Ok(response)) if response.get_ref().status() == ServingStatus::Serving => {
                Probe::Serving(channel)
            }
            // A peer port or a proxy may have no health service and still handle the request.
            Ok(_) => Probe::NotServing(channel),
        })
    }

    /// Returns a channel to `address` that connects on first use.
    pub(super) fn dial(&self, address: &str) -> Result<Channel> {
        let identity = self.certificate.clone().zip(self.key_file.clone());
        Ok(Dialer { authorities: self.ca.clone(), identity }.dial(address)?)
    }

    /// Wraps `message` in a request with the access token.
    pub(super) fn request<T>(&self, message: T) -> Result<Request<T>> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            let bearer = MetadataValue::try_from(format!("Bearer {}", token.trim()));
            let bearer =
                bearer.map_err(|_| Error::setting("token", "contains invalid characters"))?;
            request.metadata_mut().insert("authorization", bearer);
        }
        Ok(request)
    }
}

/// Returns true if the status comes from the transport or a proxy instead of a node.
fn is_connection_error(status: &Status) -> bool {
    status.source().is_some() || (status.code() == Code::Unavailable && status.details().is_empty())
}

/// Returns the innermost cause of a connection error, such as "Connection refused".
fn cause(status: &Status) -> String {
    let innermost = std::iter::successors(status.source(), |error| (*error).source()).last();
    innermost.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Classifies the failure of a request that was sent.
pub(super) fn classify_status(status: &Status, effect: Effect) -> CommandError {
    if is_connection_error(status) {
        let message = format!("the connection to the node was lost ({})", cause(status));
        return match effect {
            Effect::Read => Exit::Unreachable.with_message(message),
            _ => Exit::UnknownOutcome
                .with_message(format!("{message}: the request may have been applied")),
        };
    }
    let reason = status.get_details_error_info().map(|info| info.reason);
    let exit = match (status.code(), reason.as_deref()) {
        (Code::Unimplemented, _) if status.message().is_empty() => {
            return Exit::Failed.with_message(
                "the server does not support this command; check that --node is a client port \
                 (default 4200) and not a peer port (default 4201)",
            );
        }
        (_, Some("UNKNOWN_OUTCOME" | "FORGOTTEN"))
        | (Code::DeadlineExceeded | Code::Cancelled, None)
        | (Code::Unknown | Code::Internal, _)
            if effect != Effect::Read =>
        {
            Exit::UnknownOutcome
        }
        (Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded, _) => {
            Exit::Unavailable
        }
        (_, Some(WATCH_GAP_REASON)) => Exit::WatchGap,
        (Code::Unauthenticated | Code::PermissionDenied, _) => Exit::Denied,
        _ => Exit::Failed,
    };
    exit.with_message(status.message())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic_types::ErrorDetails;

    #[test]
    fn a_write_that_may_have_been_applied_is_never_reported_as_retryable() {
        let from_node = |code, reason: &str| {
            let details = ErrorDetails::with_error_info(reason, "treering", []);
            Status::with_error_details(code, "message", details)
        };
        let broken = Status::from_error(Box::new(std::io::Error::other("reset")));
        for (status, exit) in [
            (broken.clone(), Exit::UnknownOutcome),
            (from_node(Code::DeadlineExceeded, "UNKNOWN_OUTCOME"), Exit::UnknownOutcome),
            (from_node(Code::Aborted, "FORGOTTEN"), Exit::UnknownOutcome),
            (Status::deadline_exceeded("proxy"), Exit::UnknownOutcome),
            (from_node(Code::DeadlineExceeded, "TIMED_OUT"), Exit::Unavailable),
            (from_node(Code::ResourceExhausted, "OVERLOADED"), Exit::Unavailable),
            (from_node(Code::NotFound, "NO_SUCH_KEYSPACE"), Exit::Failed),
        ] {
            assert_eq!(classify_status(&status, Effect::Write).exit, exit, "{status:?}");
        }
        assert_eq!(classify_status(&broken, Effect::Read).exit, Exit::Unreachable);
    }
}
