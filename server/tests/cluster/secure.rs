//! Tests TLS, client certificates and access tokens.

use super::node::{Node, run, until};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// The name that all node certificates include (`--tls-peer-name`).
const PEER_NAME: &str = "node.treering";

/// A certificate authority.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    fn new() -> Authority {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Authority { issuer: Issuer::new(params, key), pem }
    }

    /// Writes a certificate for 127.0.0.1 and its private key, and returns their paths.
    fn sign(&self, directory: &Path, name: &str) -> [String; 2] {
        self.sign_for(directory, name, &["127.0.0.1"])
    }

    /// Like [`Authority::sign`], for a node: the certificate also includes [`PEER_NAME`].
    fn sign_node(&self, directory: &Path, name: &str) -> [String; 2] {
        self.sign_for(directory, name, &["127.0.0.1", PEER_NAME])
    }

    fn sign_for(&self, directory: &Path, name: &str, hosts: &[&str]) -> [String; 2] {
        let key = KeyPair::generate().unwrap();
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let params = CertificateParams::new(hosts).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let paths = ["crt", "key"].map(|kind| directory.join(format!("{name}.{kind}")));
        std::fs::write(&paths[0], certificate.pem()).unwrap();
        std::fs::write(&paths[1], key.serialize_pem()).unwrap();
        paths.map(text)
    }

    fn write(&self, directory: &Path, name: &str) -> String {
        let path = directory.join(name);
        std::fs::write(&path, &self.pem).unwrap();
        text(path)
    }
}

fn text(path: PathBuf) -> String {
    path.into_os_string().into_string().unwrap()
}

/// Starts a node that requires client certificates and tokens. Returns the node, its CA, the
/// client's TLS flags and the secret of a token with write permission.
fn guarded(directory: &TempDir) -> (Node, Authority, Vec<String>, String) {
    let home = directory.path();
    let authority = Authority::new();
    let ca = authority.write(home, "ca.crt");
    let [certificate, key] = authority.sign_node(home, "node");
    let [own_certificate, own_key] = authority.sign(home, "client");
    let made = run(&["token", "shop", "--rights", "write"]);
    let secret = String::from_utf8(made.stderr).unwrap();
    let secret = secret.trim().rsplit(' ').next().unwrap().to_owned();
    let tokens = home.join("tokens.toml");
    std::fs::write(&tokens, made.stdout).unwrap();
    let tokens = text(tokens);
    let flags = [
        ["--tls-certificate", &certificate],
        ["--tls-key", &key],
        ["--tls-peer-ca", &ca],
        ["--tls-peer-name", PEER_NAME],
        ["--tls-client-ca", &ca],
        ["--tokens", &tokens],
    ];
    let node = Node::start(&flags.concat());
    let shown = ["--ca", &ca, "--certificate", &own_certificate, "--key-file", &own_key];
    (node, authority, shown.map(str::to_owned).to_vec(), secret)
}

#[test]
fn who_shows_nothing_is_refused_and_who_shows_everything_is_served() {
    let directory = tempfile::tempdir().unwrap();
    let (node, _, shown, secret) = guarded(&directory);
    let shown: Vec<&str> = shown.iter().map(String::as_str).collect();
    let put = ["put", "oak", "600 years"];
    node.refuse(&put);
    node.refuse(&[&put[..], &shown[..2]].concat());
    let said = node.refuse(&[&put[..], &shown].concat());
    assert!(said.contains("--token"), "{said}");
    let said = node.refuse(&[&put[..], &shown, &["--token", "guess"]].concat());
    assert!(said.contains("--token"), "{said}");
    let all = [&shown[..], &["--token", &secret]].concat();
    node.say(&[&put[..], &all].concat());
    assert_eq!(node.say(&[&["get", "oak"], &all[..]].concat()), "600 years\n");
    let said = node.refuse(&[&["keyspace", "create", "forest"], &all[..]].concat());
    assert!(said.contains("lacks the required permission (admin)"), "{said}");
}

#[test]
fn nodes_under_tls_find_each_other_and_no_stranger_joins() {
    let directory = tempfile::tempdir().unwrap();
    let (first, authority, shown, secret) = guarded(&directory);
    let home = directory.path();
    let ca = text(home.join("ca.crt"));
    let [certificate, key] = authority.sign_node(home, "second");
    let flags = [
        ["--join", &first.peer],
        ["--tls-certificate", &certificate],
        ["--tls-key", &key],
        ["--tls-peer-ca", &ca],
        ["--tls-peer-name", PEER_NAME],
        ["--tls-client-ca", &ca],
    ];
    let second = Node::start(&flags.concat());
    let all = [shown, vec!["--token".to_owned(), secret]].concat();
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    first.say(&[&["put", "oak", "600 years", "--level", "one"], &all[..]].concat());
    assert_eq!(second.say(&[&["get", "oak"], &all[..]].concat()), "600 years\n");

    let data = tempfile::tempdir().unwrap();
    let plain = [
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--peer-listen",
        "127.0.0.2:0",
        "--join",
        &first.peer,
        "--data",
    ];
    let stranger = run(&[&plain[..], &[data.path().to_str().unwrap()]].concat());
    let said = String::from_utf8(stranger.stderr).unwrap();
    assert!(!stranger.status.success() && said.contains("cannot join the cluster through any --join address"), "{said}");
}

#[test]
fn a_client_is_no_node_although_one_authority_has_signed_both() {
    let directory = tempfile::tempdir().unwrap();
    let (node, _, shown, _) = guarded(&directory);
    let home = directory.path();
    let [ca, certificate, key] = ["ca.crt", "node.crt", "node.key"].map(|it| text(home.join(it)));
    let ask = |shown: &[&str]| {
        let asked = run(&[&["status", "--node", &node.peer, "--ca", &ca], shown].concat());
        asked.status.success()
    };
    assert!(ask(&["--certificate", &certificate, "--key-file", &key]));
    let shown: Vec<&str> = shown.iter().map(String::as_str).collect();
    assert!(!ask(&shown[2..]));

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
    let unnamed = run(&[&["serve"], &flags.concat()[..]].concat());
    let said = String::from_utf8(unnamed.stderr).unwrap();
    assert!(!unnamed.status.success() && said.contains("--tls-peer-name"), "{said}");
}

#[test]
fn numbers_are_shown_to_who_may_read_everything() {
    let directory = tempfile::tempdir().unwrap();
    let mut lines = Vec::new();
    let secrets = [("watcher", None), ("shop", Some("orders"))].map(|(name, keyspace)| {
        let made = run(&["token", name, "--rights", "read"]);
        lines.extend(made.stdout);
        if let Some(keyspace) = keyspace {
            lines.extend(format!("keyspaces = [{keyspace:?}]\n").into_bytes());
        }
        let secret = String::from_utf8(made.stderr).unwrap();
        format!("Authorization: Bearer {}\r\n", secret.trim().rsplit(' ').next().unwrap())
    });
    let tokens = directory.path().join("tokens.toml");
    std::fs::write(&tokens, lines).unwrap();
    let node = Node::start(&["--tokens", &text(tokens)]);
    let page = |header: &str| {
        let mut stream = TcpStream::connect(&node.client).unwrap();
        let request =
            format!("GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n{header}\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).unwrap();
        page
    };
    let [watcher, shop] = secrets.each_ref().map(String::as_str);
    let shown = page(watcher);
    assert!(shown.starts_with("HTTP/1.1 200") && shown.contains("treering_uptime"), "{shown}");
    for typed in ["read_repairs counter", "requests_in_work gauge"] {
        assert!(shown.contains(&format!("# TYPE treering_replication_{typed}")), "{shown}");
    }
    for header in ["", "Authorization: Bearer guess\r\n", shop] {
        let refused = page(header);
        assert!(refused.starts_with("HTTP/1.1 401"), "{refused}");
        assert!(!refused.contains("treering_uptime"));
    }
}

#[test]
fn new_certificates_count_without_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let (node, _, shown, secret) = guarded(&directory);
    let home = directory.path();
    let other = Authority::new();
    other.sign(home, "node");
    let ca = other.write(home, "other.crt");
    let hangup =
        Command::new("kill").args(["-HUP", &node.process_id().to_string()]).status().unwrap();
    assert!(hangup.success());
    let mut all: Vec<&str> = shown.iter().map(String::as_str).collect();
    all[1] = &ca;
    all.extend(["--token", &secret, "--node", &node.client]);
    until("the node presents its new certificate", || {
        run(&[&["put", "oak", "600 years"], &all[..]].concat()).status.success()
    });
}

#[tokio::test]
async fn streams_end_when_the_client_authority_is_replaced() {
    use treering_server::base::wire::v1::{PipeRequest, kv_client::KvClient};
    let directory = tempfile::tempdir().unwrap();
    let (node, _, shown, secret) = guarded(&directory);
    let dialer = treering_server::net::dial::Dialer {
        authorities: Some(shown[1].clone().into()),
        identity: Some((shown[3].clone().into(), shown[5].clone().into())),
    };
    let mut request = tonic::Request::new(tokio_stream::pending::<PipeRequest>());
    request.metadata_mut().insert("authorization", format!("Bearer {secret}").parse().unwrap());
    request.set_timeout(std::time::Duration::from_secs(60));
    let mut client = KvClient::new(dialer.dial(&node.client).unwrap());
    let mut responses = client.pipe(request).await.unwrap().into_inner();

    Authority::new().write(directory.path(), "ca.crt");
    let process = node.process_id().to_string();
    assert!(Command::new("kill").args(["-HUP", &process]).status().unwrap().success());
    assert_ne!(responses.message().await.unwrap_err().code(), tonic::Code::DeadlineExceeded);
}
