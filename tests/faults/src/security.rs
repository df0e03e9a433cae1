//! Mutual TLS, a token and an access key, for the runs that use them.
//!
//! A process executes one run, so the credentials are global.

use crate::network::{MACHINE_COUNT, address};
use crate::system::{RUN_DIRECTORY, Result};
use chrono::DateTime;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use ring::{digest, hmac};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};
use treering_client::{Dialer, Options};

const PEER_NAME: &str = "node.treering";
/// The secret of both the token and the access key.
const SECRET: &str = "0123456789abcdef0123456789abcdef";
const ACCESS_KEY_ID: &str = "TREEFAULTS";

static CONNECTOR: OnceLock<TlsConnector> = OnceLock::new();

fn path(name: &str) -> String {
    format!("{RUN_DIRECTORY}/{name}")
}

/// Returns a P-256 key. Every poll of the status takes a handshake with each node, and with P-384,
/// the default, those would use a sixth of the CPU time.
fn generate_key() -> Result<KeyPair> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

/// Writes the certificates and the token file, and makes all nodes and clients use them.
pub(crate) fn enable() -> Result<()> {
    let (mut params, key) = (CertificateParams::default(), generate_key()?);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "authority");
    let authority = params.self_signed(&key)?;
    fs::write(path("ca.crt"), authority.pem())?;
    let issuer = Issuer::new(params, key);
    let issue = |name: &str, hosts: Vec<String>| -> Result<_> {
        let key = generate_key()?;
        let certificate = CertificateParams::new(hosts)?.signed_by(&key, &issuer)?;
        fs::write(path(&format!("{name}.crt")), certificate.pem())?;
        fs::write(path(&format!("{name}.key")), key.serialize_pem())?;
        Ok((vec![certificate.der().clone()], PrivateKeyDer::try_from(key.serialize_der())?))
    };
    issue("node", (0..MACHINE_COUNT).map(address).chain([PEER_NAME.to_owned()]).collect())?;
    let (chain, key) = issue("client", vec!["client".to_owned()])?;
    let mut roots = RootCertStore::empty();
    roots.add(authority.der().clone())?;
    #[allow(deprecated, reason = "the alternative is a second crypto library")]
    let provider = crypto::ring::default_provider();
    let config = ClientConfig::builder_with_provider(Arc::new(provider));
    let config = config.with_safe_default_protocol_versions()?.with_root_certificates(roots);
    let config = Arc::new(config.with_client_auth_cert(chain, key)?);
    CONNECTOR.get_or_init(|| config.into());
    let tokens = format!(
        "[[token]]\nname = 'grpc'\nsha256 = '{}'\nrights = 'admin'\n\
         [[access-key]]\nname = 'dynamodb'\nid = '{ACCESS_KEY_ID}'\nsecret = '{SECRET}'\n\
         rights = 'admin'\n",
        sha256(SECRET)
    );
    fs::write(path("tokens.toml"), tokens)?;
    Ok(fs::set_permissions(path("tokens.toml"), fs::Permissions::from_mode(0o600))?)
}

/// Returns the client side of TLS, if the run uses it.
pub(crate) fn connector() -> Option<&'static TlsConnector> {
    CONNECTOR.get()
}

/// Like [`connector`], for gRPC.
pub(crate) fn grpc_tls() -> Option<ClientTlsConfig> {
    let read = |name| fs::read(path(name)).expect("`enable` has written the file");
    connector().map(|_| {
        let config = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read("ca.crt")));
        config.identity(Identity::from_pem(read("client.crt"), read("client.key")))
    })
}

/// Returns the value of the header `authorization` on the client port, if the run needs one.
pub(crate) fn bearer() -> Option<String> {
    connector().map(|_| format!("Bearer {SECRET}"))
}

/// Returns the flags of `treering serve`, separated by spaces.
pub(crate) fn node_flags() -> String {
    let [ca, certificate, key, tokens] =
        ["ca.crt", "node.crt", "node.key", "tokens.toml"].map(path);
    connector().map_or("--insecure".to_owned(), |_| {
        format!(
            "--tls-certificate {certificate} --tls-key {key} --tls-peer-ca {ca} --tls-peer-name \
             {PEER_NAME} --tls-client-ca {ca} --tokens {tokens}"
        )
    })
}

/// Returns the flags of the other commands, each after a space.
pub(crate) fn command_flags() -> String {
    let [ca, certificate, key] = ["ca.crt", "client.crt", "client.key"].map(path);
    connector().map_or(String::new(), |_| {
        format!(" --ca {ca} --certificate {certificate} --key-file {key} --token {SECRET}")
    })
}

/// Returns the options of the Rust client.
pub(crate) fn client_options() -> Options {
    let mut options = Options::default();
    if connector().is_some() {
        let identity = Some((path("client.crt").into(), path("client.key").into()));
        options.dialer = Dialer { authorities: Some(path("ca.crt").into()), identity };
        options.token = Some(SECRET.to_owned());
    }
    options
}

/// Returns the header lines that sign a DynamoDB request with Signature Version 4, if the run
/// needs them.
pub(crate) fn signature_headers(host: &str, target: &str, body: &str) -> String {
    if connector().is_none() {
        return String::new();
    }
    let time =
        DateTime::<chrono::Utc>::from(SystemTime::now()).format("%Y%m%dT%H%M%SZ").to_string();
    let (scope, names) =
        (format!("{}/local/dynamodb/aws4_request", &time[..8]), "host;x-amz-date;x-amz-target");
    let headers = format!("host:{host}\nx-amz-date:{time}\nx-amz-target:{target}\n");
    let request = format!("POST\n/\n\n{headers}\n{names}\n{}", sha256(body));
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(&request));
    let sign = |key: Vec<u8>, part: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
    };
    let signature = scope.split('/').chain([&text[..]]).fold(format!("AWS4{SECRET}").into(), sign);
    format!(
        "x-amz-date: {time}\r\nauthorization: AWS4-HMAC-SHA256 Credential={ACCESS_KEY_ID}/{scope}, \
         SignedHeaders={names}, Signature={}\r\n",
        hex(&signature)
    )
}

fn sha256(text: &str) -> String {
    hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
