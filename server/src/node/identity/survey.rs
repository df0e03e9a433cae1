//! Asks the seeds of a new node whether they belong to a cluster.

use super::responder::newcomer_of;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tonic::Code;
use treering_dataplane::base::wire::peer::{HelloRequest, HelloResponse, Newcomer};
use treering_dataplane::net::dial::Dialer;
use treering_dataplane::net::hello::{describe_failure, hello_on};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of requests in flight to the addresses of one name.
const REQUEST_COUNT_MAX: usize = 64;

/// The result of a `Hello` to one socket address.
#[derive(Clone, Debug)]
pub(super) enum Reply {
    /// The node belongs to a cluster.
    Member(Box<HelloResponse>),
    /// The node is waiting for a cluster.
    Newcomer(Newcomer),
    /// The address is a client port.
    WrongPort(String),
    /// Nothing is known about the node, for the given reason.
    Failed(String),
}

/// The replies from one `HOST:PORT` of `--founders` or `--join`.
#[derive(Clone, Debug)]
pub(super) struct Seed {
    pub(super) name: String,
    /// The reply from each address of the name, or the reason why the name did not resolve.
    pub(super) replies: Result<Vec<(SocketAddr, Reply)>, String>,
}

impl Seed {
    pub(super) fn replies(&self) -> impl Iterator<Item = &(SocketAddr, Reply)> {
        self.replies.iter().flatten()
    }

    /// Returns `cause` together with the name and, if that differs, the address.
    pub(super) fn describe(&self, socket: SocketAddr, cause: &str) -> String {
        match socket.to_string() == self.name {
            true => format!("{}: {cause}", self.name),
            false => format!("{} ({socket}): {cause}", self.name),
        }
    }
}

/// Sends `Hello` to every address of every name. The result has the order of `names`.
pub(super) async fn survey(dialer: &Dialer, names: &[String]) -> Vec<Seed> {
    let replies = join_all(names.iter().map(|name| ask(dialer, name))).await;
    names.iter().cloned().zip(replies).map(|(name, replies)| Seed { name, replies }).collect()
}

async fn ask(dialer: &Dialer, name: &str) -> Result<Vec<(SocketAddr, Reply)>, String> {
    let sockets: BTreeSet<SocketAddr> =
        match tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(name)).await {
            Ok(sockets) => sockets.map_err(|error| error.to_string())?.collect(),
            Err(_) => return Err("the DNS lookup timed out".to_owned()),
        };
    let requests = stream::iter(sockets).map(|socket| ask_socket(dialer, name, socket));
    Ok(requests.buffered(REQUEST_COUNT_MAX).collect().await)
}

async fn ask_socket(dialer: &Dialer, name: &str, socket: SocketAddr) -> (SocketAddr, Reply) {
    let channel = match dialer.dial_socket(name, socket) {
        Ok(channel) => channel,
        Err(error) => return (socket, Reply::Failed(error.to_string())),
    };
    let reply = match hello_on(channel, HelloRequest::default()).await {
        Ok(response) => Reply::Member(Box::new(response)),
        Err(status) => match (newcomer_of(&status), status.code()) {
            (Some(newcomer), _) => Reply::Newcomer(newcomer),
            (None, Code::Unimplemented) => Reply::WrongPort(describe_failure(&status)),
            // A peer that rejects the handshake just closes the connection.
            (None, Code::Unknown | Code::Internal | Code::Cancelled) => Reply::Failed(format!(
                "{} (the node is starting, or its TLS settings do not match)",
                describe_failure(&status)
            )),
            (None, _) => Reply::Failed(describe_failure(&status)),
        },
    };
    (socket, reply)
}
