//! The web console over plain HTTP: its guards and its data. `tests/console` has the browser tests.

use super::node::{NodeProcess, wait_until};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;
use treering_server::net::tokens::hash;

const SNAPSHOT: &str = "GET /console/api/snapshot";

struct Response {
    status: u16,
    headers: BTreeMap<String, String>,
    body: String,
}

/// Sends an HTTP/1.1 request. The host is the node's address, unless `headers` sets it.
fn send(address: &str, line: &str, headers: &[(&str, &str)], body: &[u8]) -> Response {
    let length = body.len().to_string();
    let defaults = [("Host", address), ("Connection", "close"), ("Content-Length", &length)];
    let headers: BTreeMap<_, _> = defaults.iter().chain(headers).copied().collect();
    let headers: String =
        headers.iter().map(|(name, text)| format!("{name}: {text}\r\n")).collect();
    let mut stream = TcpStream::connect(address).unwrap();
    let head = format!("{line} HTTP/1.1\r\n{headers}\r\n");
    stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let headers = head.lines().filter_map(|line| line.split_once(": "));
    Response {
        status: head.split(' ').nth(1).unwrap().parse().unwrap(),
        headers: headers.map(|(name, text)| (name.to_owned(), text.to_owned())).collect(),
        body: body.to_owned(),
    }
}

fn get(node: &NodeProcess, line: &str, headers: &[(&str, &str)]) -> Response {
    let mut response = send(&node.client_address, line, headers, b"");
    // On a loaded machine, a request for a snapshot can time out.
    wait_until("the console is available", || {
        response.status != 503 || {
            response = send(&node.client_address, line, headers, b"");
            false
        }
    });
    response
}

pub(crate) fn snapshot(node: &NodeProcess) -> Value {
    serde_json::from_str(&get(node, SNAPSHOT, &[]).body).unwrap()
}

/// Returns the request lines of all routes that return data.
fn data_routes(keyspace: &Value) -> [String; 3] {
    let path = format!("/console/api/keyspaces/{}", keyspace["id"]);
    [SNAPSHOT.to_owned(), format!("GET {path}/ring"), format!("POST {path}/locate")]
}

#[test]
fn banner_points_its_examples_at_the_node() {
    let mut node = NodeProcess::new(&[]);
    let command = format!("export TREERING_NODE='{}'\n", node.client_address);
    node.launch_in_background().expect(&command);
}

#[test]
fn banner_names_a_page_that_needs_no_other_host() {
    let mut node = NodeProcess::new(&[]);
    let url = format!("console  http://{}/console/\n", node.client_address);
    node.launch_in_background().expect(&url);
    for line in ["GET /", "GET /console"] {
        let response = get(&node, line, &[("Accept", "text/html,*/*")]);
        assert_eq!((response.status, &*response.headers["location"]), (307, "console/"));
    }
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../console/src/page");
    for entry in std::fs::read_dir(directory).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        // This file only declares types.
        if name != "types.js" {
            let response =
                get(&node, &format!("GET /console/{}", name.replace("index.html", "")), &[]);
            assert_eq!(response.status, 200, "{name} is not in the binary");
            assert!(!response.body.contains("https://"), "{name}");
        }
    }
    assert_eq!(send(&node.peer_address, SNAPSHOT, &[], b"").status, 404);
}

#[test]
fn other_origins_can_neither_read_nor_frame_the_console() {
    let node = NodeProcess::start(&[]);
    let address = &node.client_address;
    let routes = data_routes(&snapshot(&node)["keyspaces"][0]);
    let own_origin = format!("http://{address}");
    let cases = [
        (("Origin", &*own_origin), 200),
        (("Sec-Fetch-Site", "same-origin"), 200),
        (("Origin", "http://127.0.0.1:1"), 403),
        (("Origin", "null"), 403),
        (("Sec-Fetch-Site", "same-site"), 403),
        (("Sec-Fetch-Site", "cross-site"), 403),
        (("Host", "localhost:8000"), 200),
        (("Host", "[::1]:8000"), 200),
        (("Host", "rebound.test"), 421),
        (("Host", "127.0.0.1.rebound.test"), 421),
        (("Host", ""), 421),
    ];
    for line in &routes {
        for (header, status) in cases {
            let response = send(address, line, &[header], b"oak");
            // A loaded node can time out, but only after the guards.
            let seen = if response.status == 503 { 200 } else { response.status };
            assert_eq!(seen, status, "{line} {header:?}: {}", response.body);
            assert!(!response.headers.keys().any(|name| name.starts_with("access-control")));
            assert_eq!(response.headers["cross-origin-resource-policy"], "same-origin");
            assert_eq!(response.headers["cache-control"], "no-store");
        }
    }
    assert_eq!(get(&node, "GET /console/", &[("Host", "rebound.test")]).status, 421);
    // A link from another site opens the page.
    let page = get(&node, "GET /console/", &[("Sec-Fetch-Site", "cross-site")]);
    assert_eq!((page.status, &*page.headers["x-frame-options"]), (200, "DENY"));
    let policy = &page.headers["content-security-policy"];
    assert!(policy.starts_with("default-src 'none'") && policy.contains("frame-ancestors 'none'"));
    assert!(!policy.contains("unsafe"), "{policy}");

    // After DNS rebinding, the gRPC API would offer a page the same data.
    let (status, message) = ("POST /treering.v1.Admin/Status", [0; 5]);
    let headers = [("Content-Type", "application/grpc"), ("Origin", "http://rebound.test")];
    for address in [address, &node.peer_address] {
        assert_eq!(send(address, status, &headers, &message).status, 403);
    }
}

#[test]
fn data_needs_a_token_that_can_read_all_keyspaces() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let entry = |name: &str, rest: &str| {
        format!("[[token]]\nname = '{name}'\nsha256 = '{}'\n{rest}\n", hash(name))
    };
    let restricted = entry("shop", "rights = 'admin'\nkeyspaces = ['default']");
    std::fs::write(&file, entry("viewer", "rights = 'read'") + &restricted).unwrap();
    let node = NodeProcess::start(&["--tokens", file.path().to_str().unwrap()]);
    // With tokens, the console works under any name, such as that of a load balancer.
    let viewer = [("Authorization", "Bearer viewer"), ("Host", "balancer.test")];
    assert_eq!(get(&node, "GET /console/", &viewer[1..]).status, 200);
    let snapshot: Value = serde_json::from_str(&get(&node, SNAPSHOT, &viewer).body).unwrap();
    for line in &data_routes(&snapshot["keyspaces"][0]) {
        let status = |headers: &[_]| send(&node.client_address, line, headers, b"oak").status;
        assert_eq!(status(&[]), 401, "{line}");
        assert_eq!(status(&[("Authorization", "Bearer guess")]), 401, "{line}");
        assert_eq!(status(&[("Authorization", "Bearer shop")]), 403, "{line}");
        wait_until("the token is accepted", || status(&viewer) == 200);
    }
    std::fs::write(&file, restricted).unwrap();
    node.signal(libc::SIGHUP);
    wait_until("the token is revoked", || get(&node, SNAPSHOT, &viewer).status == 401);
}

#[test]
fn ring_is_bounded_and_bad_keys_are_rejected() {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&["keyspace", "create", "wide", "--tablets", "1024"]);
    let [_, ring, locate] = data_routes(&snapshot(&node)["keyspaces"][1]);
    let ring: Value = serde_json::from_str(&get(&node, &ring, &[]).body).unwrap();
    assert_eq!((&ring["tablets"], ring["segments"].as_array().unwrap().len()), (&json!(1024), 512));
    for (length, status) in [(0, 400), (32 << 10, 200), ((32 << 10) + 1, 400)] {
        assert_eq!(send(&node.client_address, &locate, &[], &vec![b'k'; length]).status, status);
    }
    assert_eq!(get(&node, "GET /console/api/keyspaces/999/ring", &[]).status, 404);
    assert_eq!(get(&node, "GET /console/api/keyspaces/x/ring", &[]).status, 400);
    assert_eq!(get(&node, "DELETE /console/api/snapshot", &[]).status, 405);
}

#[test]
fn many_consoles_share_one_snapshot() {
    let node = NodeProcess::start(&[]);
    let start = Instant::now();
    let poll =
        || Vec::from_iter((0..20).map(|_| get(&node, SNAPSHOT, &[]).headers["etag"].clone()));
    let tags: BTreeSet<String> = std::thread::scope(|scope| {
        let consoles: Vec<_> = (0..10).map(|_| scope.spawn(poll)).collect();
        consoles.into_iter().flat_map(|console| console.join().unwrap()).collect()
    });
    assert!(tags.len() as u64 <= start.elapsed().as_secs() / 2 + 1, "{tags:?}");
    wait_until("an unchanged snapshot is not sent again", || {
        let tag = &get(&node, SNAPSHOT, &[]).headers["etag"];
        get(&node, SNAPSHOT, &[("If-None-Match", tag)]).status == 304
    });
}

#[test]
#[ignore = "ci"]
fn snapshot_covers_other_nodes_and_outlasts_a_frozen_one() {
    let first = NodeProcess::start(&[]);
    let others = [(); 2].map(|()| NodeProcess::start(&["--join", &first.peer_address]));
    first.cli_ok(&["keyspace", "create", "single", "--replication-factor", "1", "--tablets", "8"]);
    let status = first.wait_for_rebalancing();
    first.cli_ok(&["autoscale", "dry-run", "--max", "5"]);

    // Only the other nodes have clients, and the console of the first one shows their traffic.
    wait_until("the traffic of another node is charted", || {
        others[0].cli_ok(&["put", "oak", "600", "-k", "single"]);
        let snapshot = snapshot(&first);
        let is_positive = |chart: usize, series: usize| {
            let values = snapshot["charts"][chart]["series"][series]["values"].as_array().unwrap();
            values.iter().any(|value| value.as_f64() > Some(0.0))
        };
        let has_levels = snapshot["nodes"][2]["report"]["storage"]["levels"][6].is_object();
        is_positive(0, 1) && is_positive(1, 0) && has_levels && snapshot["problems"] == json!([])
    });
    let healthy = snapshot(&first);
    assert_eq!(healthy["autoscaler"]["mode"], "dry-run");

    let [_, _, locate] = data_routes(&healthy["keyspaces"][1]);
    let located = send(&first.client_address, &locate, &[], b"oak").body;
    let tablet = &serde_json::from_str::<Value>(&located).unwrap()["tablet"];
    let index = tablet["id"].as_u64().unwrap() as usize;
    assert_eq!(tablet["replicas"], status["keyspaces"][1]["tablets"][index]["members"]);
    assert_eq!(index as u64, treering_replication::base::token::Token::of(b"oak").0 >> 61);

    // A stopped process accepts connections, but never responds.
    others[1].signal(libc::SIGSTOP);
    let mut problem = Value::Null;
    wait_until("the frozen node is down", || {
        problem = snapshot(&first)["problems"][0].clone();
        problem["title"] == "Node 3 is down"
    });
    assert_eq!(problem["severity"], "critical", "`single` has no other replica");
    wait_until("`treering status` has the same diagnosis", || {
        let text = first.cli_ok(&["status"]);
        let commands = problem["remedies"].as_array().unwrap().iter().map(|it| &it["command"]);
        commands.chain([&problem["title"]]).all(|part| text.contains(part.as_str().unwrap()))
    });
    others[1].signal(libc::SIGCONT);
    wait_until("the node is back", || snapshot(&first)["problems"] == json!([]));
}
