//! Tests TLS, client certificates and access tokens.

use super::node::{NodeProcess, run, wait_until};
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use treering_server::base::wire::v1::StatusRequest;
use treering_server::base::wire::v1::admin_client::AdminClient;
use treering_server::net::dial::Dialer;

/// The name that all node certificates include (`--tls-peer-name`).
const PEER_NAME: &str = "node.treering";

/// A certificate authority.
pub(crate) struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    /// The extended key usages of the certificates that it signs.
    usages: Vec<ExtendedKeyUsagePurpose>,
    /// The year in which they expire.
    end_year: i32,
}

impl CertificateAuthority {
    pub(crate) fn new() -> CertificateAuthority {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // OpenSSL treats a certificate with the name of its issuer as self-signed.
        params.distinguished_name.push(rcgen::DnType::CommonName, "authority");
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        CertificateAuthority {
            issuer: Issuer::new(params, key),
            pem,
            usages: Vec::new(),
            end_year: 4000,
        }
    }

    /// Writes a certificate for 127.0.0.1 and its private key, and returns their paths.
    pub(crate) fn sign(&self, directory: &Path, name: &str) -> [String; 2] {
        self.sign_for(directory, name, &["127.0.0.1"])
    }

    /// Like [`Authority::sign`], for a node: the certificate also includes [`PEER_NAME`].
    fn sign_node(&self, directory: &Path, name: &str) -> [String; 2] {
        self.sign_for(directory, name, &["127.0.0.1", PEER_NAME])
    }

    fn sign_for(&self, directory: &Path, name: &str, hosts: &[&str]) -> [String; 2] {
        let key = KeyPair::generate().unwrap();
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.extended_key_usages = self.usages.clone();
        params.not_after = rcgen::date_time_ymd(self.end_year, 1, 1);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let paths = ["crt", "key"].map(|kind| directory.join(format!("{name}.{kind}")));
        std::fs::write(&paths[0], certificate.pem()).unwrap();
        std::fs::write(&paths[1], key.serialize_pem()).unwrap();
        paths.map(path_string)
    }

    pub(crate) fn write(&self, directory: &Path, name: &str) -> String {
        let path = directory.join(name);
        std::fs::write(&path, &self.pem).unwrap();
        path_string(path)
    }
}

fn path_string(path: PathBuf) -> String {
    path.into_os_string().into_string().unwrap()
}

/// Starts a node that requires client certificates and tokens. Returns the node, its CA, the
/// client's TLS flags and the secret of a token with write permission.
fn start_secured_node(
    directory: &TempDir,
) -> (NodeProcess, CertificateAuthority, Vec<String>, String) {
    let directory_path = directory.path();
    let authority = CertificateAuthority::new();
    let ca = authority.write(directory_path, "ca.crt");
    let [certificate, key] = authority.sign_node(directory_path, "node");
    let [client_certificate, client_key] = authority.sign(directory_path, "client");
    let output = run(&["token", "shop", "--rights", "write"]);
    let secret = String::from_utf8(output.stderr).unwrap();
    let secret = secret.trim().rsplit(' ').next().unwrap().to_owned();
    let tokens = directory_path.join("tokens.toml");
    std::fs::write(&tokens, output.stdout).unwrap();
    let tokens = path_string(tokens);
    let flags = [
        ["--tls-certificate", &certificate],
        ["--tls-key", &key],
        ["--tls-peer-ca", &ca],
        ["--tls-peer-name", PEER_NAME],
        ["--tls-client-ca", &ca],
        ["--tokens", &tokens],
    ];
    let node = NodeProcess::start(&flags.concat());
    let tls_flags = ["--ca", &ca, "--certificate", &client_certificate, "--key-file", &client_key];
    (node, authority, tls_flags.map(str::to_owned).to_vec(), secret)
}

#[test]
fn expired_certificate_is_reported_by_the_log_and_the_status() {
    let (directory, mut authority) = (tempfile::tempdir().unwrap(), CertificateAuthority::new());
    let ca = authority.write(directory.path(), "ca.crt");
    let [certificate, key] = authority.sign_node(directory.path(), "node");
    let tls = ["--tls-certificate", &certificate, "--tls-key", &key, "--tls-peer-ca", &ca];
    let mut node = NodeProcess::new(&[&tls[..], &["--log", "info,openraft=off"]].concat());
    let transcript = node.launch_in_background();
    transcript.expect_serving();

    // A connection that is older than the certificate can still fetch the status.
    let runtime = super::three_nodes::background_runtime();
    let dialer = Dialer { authorities: Some(ca.clone().into()), identity: None };
    let endpoint = dialer.endpoint(&node.client_address).unwrap();
    let mut admin = AdminClient::new(runtime.block_on(endpoint.connect()).unwrap());
    let mut diagnose = || {
        let status = runtime.block_on(admin.status(StatusRequest::default())).unwrap();
        format!("{:?}", treering_status::diagnosis::diagnose(status.get_ref()))
    };
    assert!(!diagnose().contains("certificate"));
    authority.end_year = 2020;
    authority.sign_node(directory.path(), "node");
    node.signal(libc::SIGHUP);
    wait_until("the status reports the expiry", || diagnose().contains("or its CA has expired"));
    transcript.expect("the TLS certificate or its CA has expired");
    assert!(node.cli_err(&["status", "--ca", &ca]).contains("expired"));
    transcript.expect("TLS handshakes on the client port failed, the latest from 127.0.0.1");
}

#[test]
fn client_needs_a_certificate_and_a_token_with_permission() {
    let directory = tempfile::tempdir().unwrap();
    let (node, _, tls_flags, secret) = start_secured_node(&directory);
    let tls_flags: Vec<&str> = tls_flags.iter().map(String::as_str).collect();
    let put = ["put", "oak", "600 years"];
    node.cli_err(&put);
    node.cli_err(&[&put[..], &tls_flags[..2]].concat());
    let error = node.cli_err(&[&put[..], &tls_flags].concat());
    assert!(error.contains("--token"), "{error}");
    let error = node.cli_err(&[&put[..], &tls_flags, &["--token", "guess"]].concat());
    assert!(error.contains("--token"), "{error}");
    let credentials = [&tls_flags[..], &["--token", &secret]].concat();
    node.cli_ok(&[&put[..], &credentials].concat());
    assert_eq!(node.cli_ok(&[&["get", "oak"], &credentials[..]].concat()), "600 years\n");
    let error = node.cli_err(&[&["keyspace", "create", "forest"], &credentials[..]].concat());
    assert!(error.contains("lacks the required permission (admin)"), "{error}");
}

#[test]
fn handshake_starts_with_the_cheapest_key_exchange() {
    // The group's ID and the length of its key, as in the extension `key_share`.
    const X25519_SHARE: [u8; 4] = [0, 0x1d, 0, 32];
    let authority = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&authority, CertificateAuthority::new().pem).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, hello) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut bytes = [0; 4096];
        let length = listener.accept().unwrap().0.read(&mut bytes).unwrap();
        sender.send(bytes[..length].to_vec()).unwrap();
    });
    let output = run(&["status", "--node", &address, "--ca", authority.path().to_str().unwrap()]);
    let hello = hello.try_recv().unwrap_or_else(|_| panic!("{output:?}"));
    assert!(hello.windows(4).any(|it| it == X25519_SHARE), "{hello:?}");
}

#[test]
fn tls_node_joins_and_plaintext_node_does_not() {
    let directory = tempfile::tempdir().unwrap();
    let (first, authority, tls_flags, secret) = start_secured_node(&directory);
    let directory_path = directory.path();
    let ca = path_string(directory_path.join("ca.crt"));
    let [certificate, key] = authority.sign_node(directory_path, "second");
    let flags = [
        ["--join", &first.peer_address],
        ["--tls-certificate", &certificate],
        ["--tls-key", &key],
        ["--tls-peer-ca", &ca],
        ["--tls-peer-name", PEER_NAME],
        ["--tls-client-ca", &ca],
    ];
    let second = NodeProcess::start(&flags.concat());
    let credentials = [tls_flags, vec!["--token".to_owned(), secret]].concat();
    let credentials: Vec<&str> = credentials.iter().map(String::as_str).collect();
    first.cli_ok(&[&["put", "oak", "600 years", "--level", "one"], &credentials[..]].concat());
    assert_eq!(second.cli_ok(&[&["get", "oak"], &credentials[..]].concat()), "600 years\n");

    let mut plaintext = NodeProcess::new(&["--join", &first.peer_address]);
    plaintext.launch_in_background().expect("its TLS settings do not match");
}

#[test]
fn founders_form_a_cluster_over_tls() {
    let directory = tempfile::tempdir().unwrap();
    let authority = CertificateAuthority::new();
    let ca = authority.write(directory.path(), "ca.crt");
    let [certificate, key] = authority.sign_node(directory.path(), "node");
    let mut nodes = [(); 2].map(|()| NodeProcess::new(&[]));
    let founders = format!("{},{}", nodes[0].peer_address, nodes[1].peer_address);
    let transcripts = nodes.each_mut().map(|node| {
        let tls_flags =
            ["--tls-certificate", &certificate, "--tls-key", &key, "--tls-peer-ca", &ca];
        node.set_flags(&[&tls_flags[..], &["--founders", &founders]].concat());
        node.launch_in_background()
    });
    transcripts[1].expect("treering node 2 ");
}

#[test]
fn certificate_without_client_usage_suffices_only_for_a_single_node() {
    let directory = tempfile::tempdir().unwrap();
    let mut authority = CertificateAuthority::new();
    let ca = authority.write(directory.path(), "ca.crt");
    let [certificate, key] = authority.sign_node(directory.path(), "node");
    let tls_flags = ["--tls-certificate", &certificate, "--tls-key", &key, "--tls-peer-ca", &ca];
    let seed = NodeProcess::start(&tls_flags);
    let join_flags = [&tls_flags[..], &["--join", &seed.peer_address]].concat();
    let mut member = NodeProcess::start(&join_flags);
    assert!(member.stop());
    member.set_flags(&tls_flags);

    authority.usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    authority.sign_node(directory.path(), "node");
    for node in [&member, &NodeProcess::new(&join_flags)] {
        let error = node.launch_expecting_failure();
        assert!(error.contains("lacks clientAuth") && error.contains("both serverAuth"), "{error}");
    }
    let mut single = NodeProcess::new(&tls_flags);
    let transcript = single.launch_in_background();
    transcript.expect_serving();
    transcript.expect("no other node can join this one");
    single.cli_ok(&["put", "oak", "600 years", "--ca", &ca]);
}

#[test]
fn peer_port_rejects_a_client_certificate_from_the_same_ca() {
    let directory = tempfile::tempdir().unwrap();
    let (node, _, tls_flags, _) = start_secured_node(&directory);
    let directory_path = directory.path();
    let [ca, certificate, key] =
        ["ca.crt", "node.crt", "node.key"].map(|name| path_string(directory_path.join(name)));
    let can_get_status = |tls_flags: &[&str]| {
        let output =
            run(&[&["status", "--node", &node.peer_address, "--ca", &ca], tls_flags].concat());
        output.status.success()
    };
    assert!(can_get_status(&["--certificate", &certificate, "--key-file", &key]));
    let tls_flags: Vec<&str> = tls_flags.iter().map(String::as_str).collect();
    assert!(!can_get_status(&tls_flags[2..]));

    // Without `--tls-peer-name`, the node refuses to start and names the missing flag.
    let data = tempfile::tempdir().unwrap();
    let flags = [
        ["--data", data.path().to_str().unwrap()],
        ["--listen", "127.0.0.1:0"],
        ["--peer-listen", "127.0.0.2:0"],
        ["--tls-certificate", &certificate],
        ["--tls-key", &key],
        ["--tls-peer-ca", &ca],
        ["--tls-client-ca", &ca],
    ];
    let serve_output = run(&[&["serve"], &flags.concat()[..]].concat());
    let error = String::from_utf8(serve_output.stderr).unwrap();
    assert!(!serve_output.status.success() && error.contains("--tls-peer-name"), "{error}");
}

#[test]
fn metrics_require_read_permission_on_all_keyspaces() {
    let directory = tempfile::tempdir().unwrap();
    let mut token_file = Vec::new();
    let secrets = [("watcher", None), ("shop", Some("orders"))].map(|(name, keyspace)| {
        let output = run(&["token", name, "--rights", "read"]);
        token_file.extend(output.stdout);
        if let Some(keyspace) = keyspace {
            token_file.extend(format!("keyspaces = [{keyspace:?}]\n").into_bytes());
        }
        let secret = String::from_utf8(output.stderr).unwrap();
        format!("Authorization: Bearer {}\r\n", secret.trim().rsplit(' ').next().unwrap())
    });
    let tokens = directory.path().join("tokens.toml");
    std::fs::write(&tokens, token_file).unwrap();
    let node = NodeProcess::start(&["--tokens", &path_string(tokens)]);
    let page = |header: &str| {
        let mut stream = TcpStream::connect(&node.client_address).unwrap();
        let request =
            format!("GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n{header}\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).unwrap();
        page
    };
    let [watcher, shop] = secrets.each_ref().map(String::as_str);
    let metrics = page(watcher);
    assert!(
        metrics.starts_with("HTTP/1.1 200") && metrics.contains("treering_uptime"),
        "{metrics}"
    );
    for name_and_type in ["read_repairs counter", "requests_in_work gauge"] {
        assert!(
            metrics.contains(&format!("# TYPE treering_replication_{name_and_type}")),
            "{metrics}"
        );
    }
    for header in ["", "Authorization: Bearer guess\r\n", shop] {
        let response = page(header);
        assert!(response.starts_with("HTTP/1.1 401"), "{response}");
        assert!(!response.contains("treering_uptime"));
    }
}

#[test]
fn certificates_are_reloaded_on_sighup() {
    let directory = tempfile::tempdir().unwrap();
    let (node, _, tls_flags, secret) = start_secured_node(&directory);
    let directory_path = directory.path();
    let new_authority = CertificateAuthority::new();
    new_authority.sign(directory_path, "node");
    let ca = new_authority.write(directory_path, "other.crt");
    node.signal(libc::SIGHUP);
    let mut credentials: Vec<&str> = tls_flags.iter().map(String::as_str).collect();
    credentials[1] = &ca;
    credentials.extend(["--token", &secret, "--node", &node.client_address]);
    wait_until("the node presents its new certificate", || {
        run(&[&["put", "oak", "600 years"], &credentials[..]].concat()).status.success()
    });
}

#[tokio::test]
async fn streams_end_when_the_client_ca_is_replaced() {
    use treering_server::base::wire::v1::{PipeRequest, kv_client::KvClient};
    let directory = tempfile::tempdir().unwrap();
    let (node, _, tls_flags, secret) = start_secured_node(&directory);
    let dialer = Dialer {
        authorities: Some(tls_flags[1].clone().into()),
        identity: Some((tls_flags[3].clone().into(), tls_flags[5].clone().into())),
    };
    let mut request = tonic::Request::new(tokio_stream::pending::<PipeRequest>());
    request.metadata_mut().insert("authorization", format!("Bearer {secret}").parse().unwrap());
    request.set_timeout(std::time::Duration::from_secs(60));
    let mut client = KvClient::new(dialer.dial(&node.client_address).unwrap());
    let mut responses = client.pipe(request).await.unwrap().into_inner();

    CertificateAuthority::new().write(directory.path(), "ca.crt");
    node.signal(libc::SIGHUP);
    assert_ne!(responses.message().await.unwrap_err().code(), tonic::Code::DeadlineExceeded);
}
