//! The DynamoDB port: its guards, its limits, its shutdown and its metrics.

use super::console::snapshot;
use super::http::{get, metric};
use super::node::{NodeProcess, free_address, run, wait_until};
use super::security::CertificateAuthority;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;

const BODY_BYTES_MAX: usize = 16 << 20;
const TABLE: &str = r#"{"TableName":"oaks","BillingMode":"PAY_PER_REQUEST",
    "KeySchema":[{"AttributeName":"k","KeyType":"HASH"}],
    "AttributeDefinitions":[{"AttributeName":"k","AttributeType":"S"}]}"#;
const ITEM: &str = r#"{"TableName":"oaks","Item":{"k":{"S":"a"}}}"#;

fn start(flags: &[&str]) -> (NodeProcess, String) {
    let address = free_address();
    (NodeProcess::start(&[flags, &["--dynamodb-listen", &address]].concat()), address)
}

fn head(operation: &str, body_bytes: usize) -> String {
    format!(
        "POST / HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\nContent-Length: {body_bytes}\r\n\
         Content-Type: application/x-amz-json-1.0\r\n\
         X-Amz-Target: DynamoDB_20120810.{operation}\r\n\r\n"
    )
}

fn request(operation: &str, body: &str) -> String {
    head(operation, body.len()) + body
}

fn padded_request(body_bytes: usize) -> String {
    request("ListTables", &(" ".repeat(body_bytes - 2) + "{}"))
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn new(address: &str) -> Client {
        Client(BufReader::new(TcpStream::connect(address).unwrap()))
    }

    fn write(&mut self, text: &str) {
        self.0.get_mut().write_all(text.as_bytes()).unwrap();
    }

    /// Sends `text`, and returns the head and the body of the next response.
    fn send(&mut self, text: &str) -> String {
        self.write(text);
        let mut response = String::new();
        while self.0.read_line(&mut response).unwrap() > 2 {}
        let length = response.lines().find_map(|it| it.strip_prefix("content-length: "));
        let length = length.map_or(0, |it| it.parse().unwrap());
        self.0.by_ref().take(length).read_to_string(&mut response).unwrap();
        response
    }

    #[track_caller]
    fn expect(&mut self, text: &str, expected: &str) {
        let response = self.send(text);
        assert!(response.contains(expected), "{text:.300}\n{response}");
    }

    /// Sends a head, and waits until the node starts to read the body.
    fn begin(address: &str, operation: &str, body_bytes: usize) -> Client {
        let mut client = Client::new(address);
        let head = head(operation, body_bytes).replace("Accept: */*", "Expect: 100-continue");
        client.expect(&head, "100 Continue");
        client
    }
}

#[test]
fn web_pages_cannot_use_an_open_port() {
    for (flags, foreign_host) in [(&[][..], "AccessDenied"), (&["--insecure"], "200 OK")] {
        let (_node, address) = start(flags);
        let mut client = Client::new(&address);
        for (from, to, expected) in [
            ("POST", "POST", r#""TableNames":[]"#),
            ("POST", "GET", "healthy: localhost"),
            ("ListTables", "DescribeEndpoints", r#""Address":"localhost""#),
            ("POST", "OPTIONS", "400 Bad"),
            ("Accept: */*", "Origin: http://localhost", "AccessDenied"),
            ("application/x-amz-json-1.0", "text/plain", "UnknownOperation"),
            ("localhost", "container.test:8000", foreign_host),
        ] {
            client.expect(&request("ListTables", "{}").replace(from, to), expected);
        }
    }
}

#[test]
fn heads_and_bodies_are_limited() {
    let (_node, address) = start(&[]);
    Client::new(&address).expect(&head("ListTables", 1 << 60), "413 Payload");
    let long_head = head("ListTables", 0).replace("*/*", &"x".repeat(16 << 10));
    Client::new(&address).expect(&long_head, "431 Request");
    let mut client = Client::new(&address);
    let chunked = head("ListTables", 0).replace("Content-Length: 0", "Transfer-Encoding: chunked");
    for (bytes, expected) in [(BODY_BYTES_MAX + 1, "413 Payload"), (BODY_BYTES_MAX, "200 OK")] {
        let body = " ".repeat(bytes - 2) + "{}";
        client.expect(&request("ListTables", &body), expected);
        client.expect(&format!("{chunked}{bytes:x}\r\n{body}\r\n0\r\n\r\n"), expected);
    }
}

#[test]
fn stalled_uploads_hold_only_the_bytes_that_have_arrived() {
    let (node, address) = start(&[]);
    let _uploads =
        Vec::from_iter([BODY_BYTES_MAX, 512 << 10].repeat(16).into_iter().map(|bytes| {
            let mut upload = Client::begin(&address, "ListTables", bytes);
            upload.write(&" ".repeat(4 << 10));
            upload
        }));
    for bytes in [512 << 10, BODY_BYTES_MAX] {
        Client::new(&address).expect(&padded_request(bytes), "200 OK");
    }
    assert_eq!(metric(&node, "admission_rejections_total"), 0);
}

#[test]
#[ignore = "ci"]
fn large_uploads_throttle_only_large_requests() {
    let (node, address) = start(&[]);
    let large = padded_request(BODY_BYTES_MAX);
    let mut client = Client::new(&address);
    // On a slow machine, the upload can time out first, or be throttled itself.
    wait_until("a request is throttled", || {
        let mut upload = Client::new(&address);
        upload.write(&large[..large.len() - 1]);
        client.expect(&padded_request(512 << 10), "200 OK");
        client.send(&large).contains("#ThrottlingException")
    });
    assert!(metric(&node, "admission_rejections_total") > 0);
    assert!(metric(&node, r#"call_errors_total{reason="overloaded"}"#) > 0);
    wait_until("the memory is released", || client.send(&large).contains("200 OK"));
}

#[test]
fn refused_heads_count_as_errors_and_duplicate_items_do_not() {
    let (node, address) = start(&[]);
    let mut client = Client::new(&address);
    client.expect(&request("CreateTable", TABLE), "200 OK");
    let insert = request("ExecuteStatement", r#"{"Statement":"INSERT INTO oaks VALUE {'k':'a'}"}"#);
    client.expect(&insert, "200 OK");
    client.expect(&insert, "#DuplicateItem");
    assert_eq!(metric(&node, "call_errors_total"), 0);
    client.expect(&insert.replace("localhost", "container.test"), "#AccessDenied");
    assert_eq!(metric(&node, r#"call_errors_total{reason="not_allowed"}"#), 1);
}

#[test]
fn shutdown_completes_the_requests_in_flight() {
    let (mut node, address) = start(&[]);
    let mut idle = Client::new(&address);
    idle.expect(&request("CreateTable", TABLE), "200 OK");
    let mut busy = Client::begin(&address, "PutItem", ITEM.len());
    node.signal(libc::SIGTERM);
    assert_eq!(idle.send(""), "");
    busy.expect(ITEM, "200 OK");
    assert!(node.stop());
}

#[test]
#[ignore = "ci"]
fn racing_nodes_create_one_keyspace_and_all_report_its_tables() {
    let (first, first_address) = start(&[]);
    let (_second, second_address) = start(&["--join", &first.peer_address]);
    let without_port = NodeProcess::start(&["--join", &first.peer_address]);
    std::thread::scope(|scope| {
        for (address, name) in [(&first_address, "oaks"), (&second_address, "elms")] {
            let create = request("CreateTable", &TABLE.replace("oaks", name));
            scope.spawn(move || Client::new(address).expect(&create, "200 OK"));
        }
    });
    for address in [&first_address, &second_address] {
        Client::new(address).expect(&request("PutItem", ITEM), "200 OK");
    }
    wait_until("the console sums the writes", || {
        let tables = &snapshot(&without_port)["dynamodb"];
        tables["count"] == 2 && tables["tables"][0]["writes"] == 2
    });
    assert_eq!(metric(&first, r#"dynamodb_request_seconds_count{operation="PutItem"}"#), 1);
    assert_eq!(metric(&first, r#"dynamodb_table_items_total{keyspace="dynamodb",table="oaks""#), 1);

    first.cli_ok(&["keyspace", "create", "dynamodb-plain", "--tablets", "1"]);
    let create = request("CreateTable", TABLE).replace("POST /", "POST /plain");
    Client::new(&first_address).expect(&create, "its engine is not raft");
}

#[test]
#[ignore = "ci"]
fn metrics_list_only_the_most_active_tables() {
    let (node, address) = start(&[]);
    let mut client = Client::new(&address);
    for name in (100..200).map(|it| it.to_string()).chain(["oaks".to_owned()]) {
        client.expect(&request("CreateTable", &TABLE.replace("oaks", &name)), "200 OK");
    }
    client.expect(&request("PutItem", ITEM), "200 OK");
    let page = || get(&node.client_address, "/metrics").1;
    wait_until("all tables are counted", || page().contains("\ntreering_dynamodb_tables 101"));
    assert_eq!(page().matches(r#"access="write""#).count(), 100);
    assert_eq!(metric(&node, "dynamodb_table_items_total"), 1);
}

/// curl is an independent signer, and prefers HTTP/2 if the handshake offers it.
#[test]
fn access_keys_work_over_tls_and_are_reloaded() {
    if Command::new("curl").arg("--version").output().is_err() {
        assert!(std::env::var_os("CI").is_none(), "curl is not installed");
        return eprintln!("skipped: curl is not installed");
    }
    let (directory, authority) = (tempfile::tempdir().unwrap(), CertificateAuthority::new());
    let ca = authority.write(directory.path(), "ca.crt");
    let [certificate, key] = authority.sign(directory.path(), "node");
    let entry = run(&["token", "shop", "--access-key", "--rights", "admin"]).stdout;
    let entry = String::from_utf8(entry).unwrap() + "keyspaces = ['dynamodb']\n";
    let [id, secret] = [3, 5].map(|index| entry.split('"').nth(index).unwrap());
    let tokens = directory.path().join("tokens.toml");
    std::fs::write(&tokens, &entry).unwrap();
    let tls = ["--tls-certificate", &certificate, "--tls-key", &key, "--tls-peer-ca", &ca];
    let (node, address) = start(&[&tls[..], &["--tokens", tokens.to_str().unwrap()]].concat());
    let call = |secret: &str, path: &str, operation: &str, body: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-q", "-sSi", "--noproxy", "*", "--cacert", &ca, "--data", body])
            .args(["--aws-sigv4", "aws:amz:local:dynamodb", "--user", &format!("{id}:{secret}")])
            .args(["-H", "Content-Type: application/x-amz-json-1.0", "-H"])
            .arg(format!("X-Amz-Target: DynamoDB_20120810.{operation}"));
        let output = curl.arg(format!("https://{address}{path}")).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    for (secret, path, expected) in [
        ("wrong", "/", "InvalidSignature"),
        (secret, "/a", "AccessDenied"),
        (secret, "/", "200 OK"),
    ] {
        let response = call(secret, path, "CreateTable", TABLE);
        assert!(response.contains(expected), "{response}");
    }
    for (contents, operation, body, expected) in [
        (entry.replace("admin", "write"), "CreateTable", TABLE, "AccessDenied"),
        (entry.replace("admin", "read"), "PutItem", ITEM, "AccessDenied"),
        (String::new(), "ListTables", "{}", "UnrecognizedClient"),
    ] {
        assert!(!call(secret, "/", operation, body).contains(expected), "{operation}");
        std::fs::write(&tokens, contents).unwrap();
        node.signal(libc::SIGHUP);
        wait_until(expected, || call(secret, "/", operation, body).contains(expected));
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn silent_clients_are_disconnected() {
        let (_node, address) = start(&[]);
        let mut idle = Client::new(&address);
        idle.expect(&request("ListTables", "{}"), "200 OK");
        // Both time out together. A byte that arrived just then would cause a reset.
        let mut silent = [Client::new(&address), Client::begin(&address, "ListTables", 1000)];
        silent.iter_mut().for_each(|client| client.write("P"));
        silent.iter_mut().for_each(|client| assert_eq!(client.send(""), ""));
        idle.expect(&request("ListTables", "{}"), "200 OK");
    }

    #[test]
    #[ignore = "long"]
    fn table_outlives_the_single_node_that_created_it() {
        let (mut first, address) = start(&[]);
        for (operation, body) in [("CreateTable", TABLE), ("PutItem", ITEM)] {
            Client::new(&address).expect(&request(operation, body), "200 OK");
        }
        let others = [(); 2].map(|()| start(&["--join", &first.peer_address]));
        first.wait_for_rebalancing();
        first.kill();
        let scan = request("Scan", r#"{"TableName":"oaks","ConsistentRead":true}"#);
        let mut client = Client::new(&others[0].1);
        wait_until("the item is read", || client.send(&scan).contains(r#""Count":1"#));
    }
}

#[test]
#[ignore = "ci"]
fn node_that_was_paused_during_the_first_creation_finds_the_table() {
    let (first, address) = start(&[]);
    let [(second, _), (paused, other_address)] =
        [(); 2].map(|()| start(&["--join", &first.peer_address]));
    super::formation::wait_for_voters(&[&first, &second, &paused]);
    let mut waiting = Client::new(&other_address);
    waiting.expect(&request("ListTables", "{}"), r#""TableNames":[]"#);
    paused.signal(libc::SIGSTOP);
    let create = || Client::new(&address).send(&request("CreateTable", TABLE));
    wait_until("the table exists", || {
        ["200 OK", "ResourceInUse"].iter().any(|it| create().contains(it))
    });
    let describe = request("DescribeTable", r#"{"TableName":"oaks"}"#);
    waiting.write(&describe);
    paused.signal(libc::SIGCONT);
    let mut response = waiting.send("");
    wait_until("the node describes the table", || {
        assert!(!response.contains("ResourceNotFound"), "{response}");
        std::mem::replace(&mut response, waiting.send(&describe)).contains("200 OK")
    });
}
