//! Connections to other processes of Treering, plain or under TLS.

use crate::base::error::{Error, Result};
use crate::base::wire::{CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// How a process shows who it is, and whom it believes.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    /// Certificates that are believed, in PEM; without them connections are plain.
    pub authorities: Option<PathBuf>,
    /// Its own certificate and key, in PEM, where it is asked for them.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl Dialer {
    /// A connection to `HOST:PORT`, which is made when it is needed and made again when it breaks. Files are read now, so that new certificates count from the next dialling on.
    pub fn dial(&self, address: &str) -> Result<Channel> {
        Ok(self.endpoint(address)?.connect_lazy())
    }

    /// What a connection to `HOST:PORT` is made with.
    pub fn endpoint(&self, address: &str) -> Result<Endpoint> {
        let refuse = |detail: String| Error::setting(format!("address {address:?}"), detail);
        if self.identity.is_some() && self.authorities.is_none() {
            let detail =
                "a certificate is only shown under TLS: say, too, whose certificates are believed";
            return Err(refuse(detail.to_owned()));
        }
        let scheme = if self.authorities.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"));
        let endpoint = endpoint.map_err(|error| refuse(format!("{error}; HOST:PORT is wanted")))?;
        let endpoint = endpoint
            .tcp_nodelay(true)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .connect_timeout(Duration::from_secs(2))
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(3))
            .keep_alive_while_idle(true);
        let Some(authorities) = &self.authorities else { return Ok(endpoint) };
        let mut tls =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(authorities)?));
        if let Some((certificate, key)) = &self.identity {
            tls = tls.identity(Identity::from_pem(read(certificate)?, read(key)?));
        }
        endpoint.tls_config(tls).map_err(|error| refuse(error.to_string()))
    }
}

/// The bytes of a file.
#[allow(clippy::disallowed_methods, reason = "small files of the operator, not the engine's")]
pub(crate) fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).map_err(Error::file(path))
}
