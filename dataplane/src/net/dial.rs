//! Outgoing connections, in plaintext or over TLS.

use crate::base::error::{Error, Result};
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint, Uri};
use treering_client::DialError;
use treering_replication::base::ids::NodeId;

/// A call whose authority is `ID.relay.invalid` asks its recipient to relay it to the node `ID`.
const RELAY_DOMAIN: &str = ".relay.invalid";

/// The way to the peer port of a node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Route {
    /// The peer port to connect to.
    pub address: String,
    /// The node to which the one at `address` relays the calls, if it is not their target itself.
    relayed_to: Option<NodeId>,
}

impl Route {
    pub fn direct(address: &str) -> Route {
        Route { address: address.to_owned(), relayed_to: None }
    }

    pub fn relayed(relay_address: &str, target: NodeId) -> Route {
        Route { address: relay_address.to_owned(), relayed_to: Some(target) }
    }
}

/// Returns the node to which a call with this URI must be relayed, if there is one.
pub(crate) fn relay_target(uri: &Uri) -> Option<NodeId> {
    uri.host()?.strip_suffix(RELAY_DOMAIN)?.parse().ok().map(NodeId)
}

/// The TLS configuration of outgoing connections. It is [`treering_client::Dialer`] with this
/// crate's error type.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    /// A PEM file with the trusted CA certificates. Setting it enables TLS.
    pub authorities: Option<PathBuf>,
    /// The PEM files with this process's certificate and private key, for mutual TLS.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl From<Dialer> for treering_client::Dialer {
    fn from(Dialer { authorities, identity }: Dialer) -> treering_client::Dialer {
        treering_client::Dialer { authorities, identity }
    }
}

impl Dialer {
    /// Returns a channel to `HOST:PORT` that connects on first use and reconnects after a failure.
    pub fn dial(&self, address: &str) -> Result<Channel> {
        Ok(self.endpoint(address)?.connect_lazy())
    }

    /// Like [`Dialer::dial`], but connects to `socket`, one of the addresses that the name in
    /// `address` resolves to. TLS still verifies the name.
    #[inline] // Only a join uses this second HTTP/2 client, so its caller compiles it.
    pub fn dial_socket(&self, address: &str, socket: SocketAddr) -> Result<Channel> {
        let connect = move |_| async move {
            let stream = TcpStream::connect(socket).await?;
            stream.set_nodelay(true)?;
            Ok::<_, std::io::Error>(TokioIo::new(stream))
        };
        Ok(self.endpoint(address)?.connect_with_connector_lazy(tower::service_fn(connect)))
    }

    /// Like [`Dialer::endpoint`], for a route. TLS verifies the node that is connected to.
    pub fn endpoint_of(&self, route: &Route) -> Result<Endpoint> {
        let endpoint = self.endpoint(&route.address)?;
        let Some(NodeId(target)) = route.relayed_to else { return Ok(endpoint) };
        let origin = Uri::try_from(format!("http://{target}{RELAY_DOMAIN}"));
        Ok(endpoint.origin(origin.expect("a number is a valid part of a host name")))
    }

    /// Returns the configured endpoint for `HOST:PORT`. Each call reads the certificate files.
    pub fn endpoint(&self, address: &str) -> Result<Endpoint> {
        let dialer = treering_client::Dialer::from(self.clone());
        dialer.endpoint(address).map_err(|error| match error {
            DialError::File { path, source } => Error::File { path, source },
            DialError::Invalid { address, detail } => {
                Error::setting(format!("address {address:?}"), detail)
            }
        })
    }
}

/// Reads a whole configuration, certificate or token file.
#[allow(clippy::disallowed_methods, reason = "small configuration files, not database files")]
pub fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).map_err(Error::file(path))
}
