//! The Rust client, re-exported from [`treering_client`]. New applications should depend on that
//! crate, which does not compile the server and the storage engine.
//!
//! [`Client`] and [`Options`] are thin adapters, because the released [`Options`] holds a
//! [`Dialer`] whose methods return this crate's error type.

pub use treering_client::*;
pub use treering_dataplane::net::dial::Dialer;

use std::time::Duration;

/// Connection options. See [`treering_client::Options`] for the defaults.
#[derive(Clone, Debug)]
pub struct Options {
    /// The TLS configuration.
    pub dialer: Dialer,
    /// The access token, if the cluster requires one.
    pub token: Option<String>,
    /// The time limit of an operation, including its retries.
    pub timeout: Duration,
    /// The delay after which a pending read is also sent to a second node.
    pub hedge: Duration,
    /// The number of `Pipe` streams to each node.
    pub streams: usize,
}

impl Default for Options {
    fn default() -> Options {
        let treering_client::Options { token, timeout, hedge, streams, .. } = Default::default();
        Options { dialer: Dialer::default(), token, timeout, hedge, streams }
    }
}

/// A connection to a cluster. See [`treering_client::Client`].
#[derive(Clone)]
pub struct Client(treering_client::Client);

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl Client {
    /// See [`treering_client::Client::connect`].
    pub async fn connect(
        nodes: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Client, Error> {
        Client::connect_with(nodes, Options::default()).await
    }

    /// See [`treering_client::Client::connect_with`].
    pub async fn connect_with(
        nodes: impl IntoIterator<Item = impl Into<String>>,
        options: Options,
    ) -> Result<Client, Error> {
        let mut converted = treering_client::Options::default();
        converted.dialer = options.dialer.into();
        converted.token = options.token;
        converted.timeout = options.timeout;
        converted.hedge = options.hedge;
        converted.streams = options.streams;
        treering_client::Client::connect_with(nodes, converted).await.map(Client)
    }

    /// See [`treering_client::Client::keyspace`].
    pub fn keyspace(&self, name: &str) -> Keyspace {
        self.0.keyspace(name)
    }
}
