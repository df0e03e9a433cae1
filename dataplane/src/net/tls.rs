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
use parking_lot::{Mutex, RwLock};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error as TlsError,
    NamedGroup, RootCertStore, ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The TLS certificates of the client port and of the peer port, in that order.
pub type PortCertificates = [Option<Arc<Certificates>>; 2];

/// The requirements on the certificates of connecting clients or peers (mutual TLS).
#[derive(Clone, Debug)]
pub struct Callers {
    /// A PEM file with the trusted CA certificates.
    pub authorities: PathBuf,
    /// If set, a subject alternative name that each certificate must include.
    pub name: Option<String>,
}

/// The contents of the files, and what was built from them.
struct LoadedConfig {
    file_contents: Vec<u8>,
    acceptor: TlsAcceptor,
    http1_acceptor: TlsAcceptor,
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    expiry_s: Option<u64>,
}

/// The reloadable TLS configuration of one listener.
pub struct Certificates {
    certificate: PathBuf,
    key: PathBuf,
    /// The requirements on callers' certificates, or `None` if callers need no certificate.
    callers: Option<Callers>,
    current: RwLock<LoadedConfig>,
    /// The number of reloads that found changed files.
    version: AtomicU64,
    /// The number of failed handshakes since the last report, and the latest one.
    failures: Mutex<Option<(u64, String)>>,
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
            failures: Mutex::default(),
        })
    }

    /// Returns the acceptor for a new connection.
    pub fn acceptor(&self) -> TlsAcceptor {
        self.current.read().acceptor.clone()
    }

    /// Like [`Certificates::acceptor`], for a port without HTTP/2.
    #[cfg_attr(not(feature = "dynamodb"), allow(dead_code, reason = "for the DynamoDB port"))]
    pub(crate) fn http1_acceptor(&self) -> TlsAcceptor {
        self.current.read().http1_acceptor.clone()
    }

    /// Returns when the certificate or the callers' CA expires, in seconds since 1970.
    pub fn expiry_s(&self) -> Option<u64> {
        self.current.read().expiry_s
    }

    pub(crate) fn record_failure(&self, from: Option<SocketAddr>, error: &std::io::Error) {
        let from = from.map_or("an unknown address".to_owned(), |it| it.ip().to_string());
        let mut failures = self.failures.lock();
        let count = failures.as_ref().map_or(0, |(count, _)| *count);
        *failures = Some((count + 1, format!("from {from}: {error}")));
    }

    /// Returns the number of failed handshakes since the last call, and describes the latest one.
    pub fn take_failures(&self) -> Option<(u64, String)> {
        self.failures.lock().take()
    }

    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns true if a handshake with this client certificate chain would succeed now.
    pub(crate) fn trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some(verifier) = self.current.read().verifier.clone() else { return true };
        chain.split_first().is_some_and(|(certificate, intermediates)| {
            verifier.verify_client_cert(certificate, intermediates, UnixTime::now()).is_ok()
        })
    }

    /// Checks that the certificate's extended key usage, if it has one, allows both ends of a
    /// connection between nodes.
    pub fn check_node_usages(&self) -> Result<()> {
        let chain = parse_certificates(&self.certificate, &read(&self.certificate)?)?;
        let missing = missing_usages(&chain[0]);
        if missing.is_empty() {
            return Ok(());
        }
        let detail = format!(
            "the extended key usage of this certificate lacks {}; the nodes of a cluster connect \
             to each other, so issue their certificates with both serverAuth and clientAuth",
            missing.join(" and ")
        );
        Err(Error::setting(self.certificate.display().to_string(), detail))
    }

    /// Reads the files again, and returns true if they have changed. On an error, the previous
    /// configuration remains in use.
    pub fn reload(&self) -> Result<bool> {
        let loaded = build_acceptor(&self.certificate, &self.key, self.callers.as_ref())?;
        let has_changed = self.current.read().file_contents != loaded.file_contents;
        if has_changed {
            if self.callers.is_some()
                && let Err(error) = self.check_node_usages()
            {
                tracing::warn!("{error}");
            }
            *self.current.write() = loaded;
            self.version.fetch_add(1, Ordering::Release);
        }
        Ok(has_changed)
    }
}

/// Returns the extended key usages for lack of which a peer would reject `certificate`.
///
/// This runs the peer's own checks, with the certificate as its own CA. They test the usage before
/// the issuer. Their other errors are left to the handshake.
fn missing_usages(certificate: &CertificateDer<'_>) -> Vec<&'static str> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates([certificate.clone()]);
    let (now, algorithms) = (UnixTime::now(), provider().signature_verification_algorithms.all);
    let as_server = ParsedCertificate::try_from(certificate).and_then(|parsed| {
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], now, algorithms)
    });
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build();
    let as_client = verifier.ok().and_then(|it| it.verify_client_cert(certificate, &[], now).err());
    let is_about_usage = |error: &Option<TlsError>| {
        use CertificateError::{InvalidPurpose, InvalidPurposeContext};
        matches!(
            error,
            Some(TlsError::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. }))
        )
    };
    let errors = [("serverAuth", as_server.err()), ("clientAuth", as_client)];
    errors.into_iter().filter(|(_, error)| is_about_usage(error)).map(|(usage, _)| usage).collect()
}

/// Returns when a certificate expires, in seconds since 1970, or `None` if it cannot be parsed.
///
/// A verifier tests the validity period first, and its error names the end of that period.
fn expiry_s(certificate: &CertificateDer<'_>) -> Option<u64> {
    let (roots, end_of_time) = (RootCertStore::empty(), UnixTime::since_unix_epoch(Duration::MAX));
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    match verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], end_of_time, &[]) {
        Err(TlsError::InvalidCertificate(CertificateError::ExpiredContext {
            not_after, ..
        })) => Some(not_after.as_secs()),
        _ => None,
    }
}

/// Returns the first expiry in `chain`, or the last one among `authorities` if that
/// is earlier. During a rotation, that file also holds the old CA.
fn chain_expiry_s(chain: &[CertificateDer<'_>], authorities: &[CertificateDer<'_>]) -> Option<u64> {
    chain.iter().filter_map(expiry_s).chain(authorities.iter().filter_map(expiry_s).max()).min()
}

/// Returns a connector for HTTPS servers whose CA certificates are in the PEM file `authorities`.
pub fn connector(authorities: &Path) -> Result<TlsConnector> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::Refused(error.to_string()))?;
    let config = builder.with_root_certificates(load_roots(authorities)?).with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

fn load_roots(path: &Path) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates(path, &read(path)?)? {
        let added = roots.add(certificate);
        added.map_err(|error| Error::setting(path.display().to_string(), error.to_string()))?;
    }
    Ok(roots)
}

/// Returns the `ring` provider, which tonic's clients also use. Adding the alternative,
/// `aws-lc-rs`, would double the time of a clean build.
#[allow(
    deprecated,
    reason = "this provider lacks post-quantum algorithms, which node connections do not require \
        yet"
)]
fn provider() -> Arc<CryptoProvider> {
    let mut provider = tokio_rustls::rustls::crypto::ring::default_provider();
    // The provider prefers P-384, which takes many times the CPU time of X25519.
    provider.kx_groups.sort_by_key(|group| group.name() != NamedGroup::X25519);
    Arc::new(provider)
}

/// Makes the outgoing connections of this process use the same provider as its ports, unless the
/// process already has one.
pub fn install_provider() {
    let _ = Arc::unwrap_or_clone(provider()).install_default();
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
    let mut authorities = Vec::new();
    if let Some(Callers { authorities: path, .. }) = callers {
        let bytes = read(path)?;
        authorities = parse_certificates(path, &bytes)?;
        file_contents.extend(bytes);
    }
    let expiry_s = chain_expiry_s(&chain, &authorities);
    let verifier = callers.map(Callers::verifier).transpose()?;
    let builder = match verifier.clone() {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(verifier),
    };
    let config = builder.with_single_cert(chain, private_key);
    let mut config = config.map_err(|error| invalid(certificate, error.to_string()))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let http1_acceptor = Arc::new(config.clone()).into();
    config.alpn_protocols.insert(0, b"h2".to_vec());
    let acceptor = Arc::new(config).into();
    Ok(LoadedConfig { file_contents, acceptor, http1_acceptor, verifier, expiry_s })
}

impl Callers {
    fn verifier(&self) -> Result<Arc<dyn ClientCertVerifier>> {
        let path = &self.authorities;
        let invalid = |detail: String| Error::setting(path.display().to_string(), detail);
        let roots = load_roots(path)?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};

    #[test]
    fn expiry_is_that_of_the_chain_or_of_the_newest_ca() {
        let until = |year, is_ca| {
            let mut params = rcgen::CertificateParams::default();
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            if is_ca {
                params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            }
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
        };
        let [year_2000, year_2100] = [946_684_800, 4_102_444_800].map(Some);
        let leaf = [until(2100, false)];
        assert_eq!(chain_expiry_s(&leaf, &[]), year_2100);
        assert_eq!(chain_expiry_s(&[until(2100, false), until(2000, true)], &[]), year_2000);
        assert_eq!(chain_expiry_s(&leaf, &[until(2000, true)]), year_2000);
        assert_eq!(chain_expiry_s(&leaf, &[until(2000, true), until(2200, true)]), year_2100);
    }

    #[test]
    fn only_an_extended_key_usage_that_omits_a_role_is_reported() {
        for (usages, missing) in [
            (vec![], &[][..]),
            (vec![ClientAuth, ServerAuth], &[]),
            (vec![ServerAuth], &["clientAuth"]),
            (vec![ClientAuth], &["serverAuth"]),
            (vec![Any], &["serverAuth", "clientAuth"]),
        ] {
            let mut params = rcgen::CertificateParams::new(["db1".to_owned()]).unwrap();
            params.extended_key_usages = usages.clone();
            let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            assert_eq!(missing_usages(certificate.der()), missing, "{usages:?}");
        }
    }
}
