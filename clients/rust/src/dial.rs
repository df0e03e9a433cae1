//! Connections to a node, in plaintext or over TLS.

use crate::wire::{CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The TLS configuration of outgoing connections. The default is plaintext.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    /// A PEM file with the trusted CA certificates. Setting it enables TLS.
    pub authorities: Option<PathBuf>,
    /// The PEM files with the client's certificate and private key, for mutual TLS.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// An error in the address or the TLS configuration of a connection.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The address or the TLS configuration is invalid.
    #[error("address {address:?}: {detail}")]
    Invalid {
        /// The address that was dialed.
        address: String,
        /// What is invalid.
        detail: String,
    },
    /// A certificate or key file cannot be read.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
}

impl Dialer {
    /// Returns a channel to `HOST:PORT` that connects on first use and reconnects after a failure.
    ///
    /// # Errors
    /// As [`Dialer::endpoint`].
    pub fn dial(&self, address: &str) -> Result<Channel, DialError> {
        Ok(self.endpoint(address)?.connect_lazy())
    }

    /// Returns the configured endpoint for `HOST:PORT`. Each call reads the certificate files
    /// again, so renewed certificates apply to later endpoints.
    ///
    /// # Errors
    /// Fails if the address is invalid, or a certificate or key cannot be read or parsed.
    pub fn endpoint(&self, address: &str) -> Result<Endpoint, DialError> {
        let invalid = |detail: String| DialError::Invalid { address: address.to_owned(), detail };
        if self.identity.is_some() && self.authorities.is_none() {
            let detail = "a client certificate requires TLS; also specify the CA certificates";
            return Err(invalid(detail.to_owned()));
        }
        let scheme = if self.authorities.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))
            .map_err(|error| invalid(format!("{error}; expected HOST:PORT")))?
            .tcp_nodelay(true)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(3))
            .keep_alive_while_idle(true);
        let Some(authorities) = &self.authorities else { return Ok(endpoint) };
        let mut tls =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(authorities)?));
        if let Some((certificate, key)) = &self.identity {
            tls = tls.identity(Identity::from_pem(read(certificate)?, read(key)?));
        }
        endpoint.tls_config(tls).map_err(|error| invalid(error.to_string()))
    }
}

fn read(path: &Path) -> Result<Vec<u8>, DialError> {
    std::fs::read(path).map_err(|source| DialError::File { path: path.to_owned(), source })
}
