//! The TLS configuration of the node's listeners, which can be reloaded while the node serves.
//!
//! Any caller that is accepted on the peer port can impersonate any node. So if clients also have
//! certificates, all node certificates must share a name (`--tls-peer-name`) that no client
//! certificate has. Checking the CA is not enough, because both kinds of certificate may chain to
//! the same root, through any number of intermediates.
//!
//! Each new connection uses the most recently loaded certificates. The server reloads the files on
//! SIGHUP and periodically. If that fails, it logs the error and keeps the previous certificates.

use crate::base::error::{Error, Result};
use crate::net::dial::read;
use parking_lot::RwLock;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    DigitallySignedStruct, DistinguishedName, Error as TlsError, RootCertStore, ServerConfig,
    SignatureScheme,
};

/// The requirements on the certificates of connecting clients or peers (mutual TLS).
#[derive(Clone, Debug)]
pub struct Callers {
    /// A PEM file with the trusted CA certificates.
    pub authorities: PathBuf,
    /// If set, a subject alternative name that each certificate must include.
    pub name: Option<String>,
}

/// The contents of the files, and the acceptor and client verifier built from them.
type LoadedConfig = (Vec<u8>, TlsAcceptor, Option<Arc<dyn ClientCertVerifier>>);

/// The reloadable TLS configuration of one listener.
pub struct Certificates {
    certificate: PathBuf,
    key: PathBuf,
    /// The requirements on callers' certificates, or `None` if callers need no certificate.
    callers: Option<Callers>,
    current: RwLock<LoadedConfig>,
    /// The number of reloads that found changed files.
    version: AtomicU64,
}

impl Certificates {
    /// Loads a certificate chain and its private key from PEM files. If `callers` is set, mutual
    /// TLS is required.
    pub fn load(certificate: &Path, key: &Path, callers: Option<Callers>) -> Result<Certificates> {
        let current = build_acceptor(certificate, key, callers.as_ref())?;
        Ok(Certificates {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
            callers,
            current: RwLock::new(current),
            version: AtomicU64::new(0),
        })
    }

    /// Returns the acceptor for a new connection.
    pub fn acceptor(&self) -> TlsAcceptor {
        self.current.read().1.clone()
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns true if a handshake with this client certificate chain would succeed now.
    pub(crate) fn trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some(verifier) = self.current.read().2.clone() else { return true };
        chain.split_first().is_some_and(|(certificate, intermediates)| {
            verifier.verify_client_cert(certificate, intermediates, UnixTime::now()).is_ok()
        })
    }

    /// Reads the files again, and returns true if they have changed. On an error, the previous
    /// configuration remains in use.
    pub fn reload(&self) -> Result<bool> {
        let loaded = build_acceptor(&self.certificate, &self.key, self.callers.as_ref())?;
        let has_changed = self.current.read().0 != loaded.0;
        if has_changed {
            *self.current.write() = loaded;
            self.version.fetch_add(1, Ordering::Release);
        }
        Ok(has_changed)
    }
}

/// Returns the `ring` provider, which tonic's clients also use. Adding the alternative,
/// `aws-lc-rs`, would double the time of a clean build.
#[allow(
    deprecated,
    reason = "this provider lacks post-quantum algorithms, which node connections do not require \
        yet"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(tokio_rustls::rustls::crypto::ring::default_provider())
}

fn build_acceptor(
    certificate: &Path,
    key: &Path,
    callers: Option<&Callers>,
) -> Result<LoadedConfig> {
    let invalid = |path: &Path, detail: String| Error::setting(path.display().to_string(), detail);
    let mut file_contents = read(certificate)?;
    let chain = parse_certificates(certificate, &file_contents)?;
    let key_bytes = read(key)?;
    let private_key = PrivateKeyDer::from_pem_slice(&key_bytes)
        .map_err(|error| invalid(key, format!("cannot read a PEM private key: {error}")))?;
    file_contents.extend(key_bytes);
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| invalid(certificate, error.to_string()))?;
    if let Some(callers) = callers {
        file_contents.extend(read(&callers.authorities)?);
    }
    let verifier = callers.map(Callers::verifier).transpose()?;
    let builder = match verifier.clone() {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(verifier),
    };
    let config = builder.with_single_cert(chain, private_key);
    let mut config = config.map_err(|error| invalid(certificate, error.to_string()))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok((file_contents, TlsAcceptor::from(Arc::new(config)), verifier))
}

impl Callers {
    fn verifier(&self) -> Result<Arc<dyn ClientCertVerifier>> {
        let path = &self.authorities;
        let invalid = |detail: String| Error::setting(path.display().to_string(), detail);
        let authorities = parse_certificates(path, &read(path)?)?;
        let mut roots = RootCertStore::empty();
        for certificate in authorities {
            roots.add(certificate).map_err(|error| invalid(error.to_string()))?;
        }
        let ca_verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
        let ca_verifier = ca_verifier.build().map_err(|error| invalid(error.to_string()))?;
        let Some(name) = &self.name else { return Ok(ca_verifier) };
        let name = ServerName::try_from(name.clone())
            .map_err(|error| Error::setting("tls-peer-name", format!("{name:?}: {error}")))?;
        Ok(Arc::new(NameVerifier { ca_verifier, name }))
    }
}

/// A verifier that accepts a certificate only if a trusted CA signed it and it includes `name`.
#[derive(Debug)]
struct NameVerifier {
    ca_verifier: Arc<dyn ClientCertVerifier>,
    name: ServerName<'static>,
}

impl ClientCertVerifier for NameVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.ca_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> std::result::Result<ClientCertVerified, TlsError> {
        let verified = self.ca_verifier.verify_client_cert(certificate, intermediates, now)?;
        verify_server_name(&ParsedCertificate::try_from(certificate)?, &self.name)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, TlsError> {
        self.ca_verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, TlsError> {
        self.ca_verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.ca_verifier.supported_verify_schemes()
    }
}

fn parse_certificates(path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let certificates =
        CertificateDer::pem_slice_iter(bytes).collect::<std::result::Result<Vec<_>, _>>();
    let invalid = |detail: String| Error::setting(path.display().to_string(), detail);
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(invalid("the file contains no PEM certificate".to_owned())),
        Err(error) => Err(invalid(format!("cannot parse the PEM certificates: {error}"))),
    }
}
