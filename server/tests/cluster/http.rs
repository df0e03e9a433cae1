//! Plain HTTP on the ports of a node: content types, health checks and metrics.

use super::node::NodeProcess;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use tonic::codegen::http::uri::PathAndQuery;
use treering_server::net::dial::Dialer;

/// Sends an HTTP/1.1 request, and returns the status code and the body.
fn request(
    address: &str,
    request_line: &str,
    content_type: Option<&str>,
    body: &[u8],
) -> (u16, String) {
    try_request(address, request_line, content_type, body).unwrap()
}

/// Like [`request`], for a server that may refuse or reset the connection while it starts.
pub(crate) fn try_request(
    address: &str,
    request_line: &str,
    content_type: Option<&str>,
    body: &[u8],
) -> std::io::Result<(u16, String)> {
    let content_type =
        content_type.map(|value| format!("Content-Type: {value}\r\n")).unwrap_or_default();
    let head = format!(
        "{request_line} HTTP/1.1\r\nHost: node\r\nConnection: close\r\nContent-Length: {}\r\n\
         {content_type}\r\n",
        body.len()
    );
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(&[head.as_bytes(), body].concat())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
    Ok((head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned()))
}

pub(crate) fn get(address: &str, path: &str) -> (u16, String) {
    request(address, &format!("GET {path}"), None, b"")
}

/// Returns the sum of the samples of a metric, whose `name` lacks the prefix `treering_`.
pub(crate) fn metric(node: &NodeProcess, name: &str) -> u64 {
    let (_, text) = get(&node.client_address, "/metrics");
    let samples = text.lines().filter(|line| line.starts_with(&format!("treering_{name}")));
    let values = samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
    values.reduce(|sum, value| sum + value).unwrap_or_else(|| panic!("no {name} in:\n{text}"))
}

#[test]
fn grpc_routes_reject_other_content_types() {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&["keyspace", "create", "forest", "--tablets", "4"]);
    let drop_forest = b"\0\0\0\0\x08\x0a\x06forest";
    let routes = [
        (&node.client_address, "POST /treering.v1.Admin/DropKeyspace"),
        (&node.client_address, "POST /treering.v1.Archive/StopArchive"),
        (&node.client_address, "POST /treering.v1.Kv/Put"),
        (&node.client_address, "POST /treering.v1.Kv/Pipe"),
        (&node.client_address, "POST /grpc.health.v1.Health/Check"),
        (&node.peer_address, "POST /treering.v1.Admin/Status"),
        (&node.peer_address, "POST /treering.peer.v1.Peer/Raft"),
    ];
    let content_types = [
        None,
        Some("text/plain"),
        Some("text/plain; application/grpc"),
        Some("application/x-www-form-urlencoded"),
        Some("application/grpc-web"),
        Some("application/grpc+json"),
    ];
    for (address, line) in routes {
        for content_type in content_types {
            let (status, _) = request(address, line, content_type, drop_forest);
            assert_eq!(status, 415, "{line} {content_type:?}");
        }
    }
    let grpc = Some("application/grpc+proto");
    let get_response =
        request(&node.client_address, "GET /treering.v1.Admin/DropKeyspace", grpc, drop_forest);
    assert_eq!(get_response.0, 405);
    assert!(node.cli_ok(&["keyspace", "list"]).contains("forest"));

    // The same bytes are a valid request with the right content type.
    assert_eq!(request(&node.client_address, routes[0].1, grpc, drop_forest).0, 200);
    assert!(!node.cli_ok(&["keyspace", "list"]).contains("forest"));
}

#[tokio::test]
async fn unknown_paths_are_not_found_or_unimplemented() {
    let node = NodeProcess::start(&[]);
    for address in [&node.client_address, &node.peer_address] {
        for path in ["/", "/health", "/metrics/x", "/other.Service/Method"] {
            assert_eq!(get(address, path).0, 404, "{path}");
        }
        let mut client = tonic::client::Grpc::new(Dialer::default().dial(address).unwrap());
        for path in ["/other.Service/Method", "/treering.v1.Admin/Missing"] {
            client.ready().await.unwrap();
            let codec = tonic_prost::ProstCodec::<(), ()>::default();
            let call =
                client.unary(tonic::Request::new(()), PathAndQuery::from_static(path), codec);
            let status = call.await.unwrap_err();
            // A message would mean that the client derived the code from an HTTP 404.
            assert_eq!((status.code(), status.message()), (tonic::Code::Unimplemented, ""));
        }
    }
}

#[test]
fn health_endpoints_need_no_token() {
    let tokens = tempfile::NamedTempFile::new().unwrap();
    let node = NodeProcess::start(&["--tokens", tokens.path().to_str().unwrap()]);
    assert_eq!(get(&node.client_address, "/healthz"), (200, "ok\n".to_owned()));
    assert_eq!(get(&node.client_address, "/readyz"), (200, "ready\n".to_owned()));
    assert_eq!(get(&node.client_address, "/metrics").0, 401);
}

/// Returns the findings of `promtool check metrics`, or `None` if it is not installed.
fn promtool(page: &str) -> Option<String> {
    let mut command = Command::new("promtool");
    command.args(["check", "metrics"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut process = command.spawn().ok()?;
    process.stdin.take().unwrap().write_all(page.as_bytes()).unwrap();
    let output = process.wait_with_output().unwrap();
    assert_eq!(output.status.success(), output.stderr.is_empty());
    Some(String::from_utf8(output.stderr).unwrap())
}

#[test]
fn metrics_are_valid_for_any_keyspace_name() {
    const DEPRECATED: &str = "treering_replication_oldest_tablet_not_verified_ms";
    let node = NodeProcess::start(&[]);
    let name = "a\"b\\c";
    node.cli_ok(&["keyspace", "create", name, "--tablets", "4"]);
    node.cli_ok(&["put", "oak", "600 years", "-k", name]);
    let (_, page) = get(&node.client_address, "/metrics");
    let labels = r#"{keyspace="a\"b\\c"} "#;
    for metric in [DEPRECATED, &DEPRECATED.replace("_ms", "_seconds")] {
        assert!(page.contains(&format!("\n{metric}{labels}")), "{page}");
    }
    assert!(page.contains("# TYPE treering_engine_stalls_total counter\n"), "{page}");
    let (_, current_page) = get(&node.client_address, "/metrics?deprecated=false");
    assert!(!current_page.contains(DEPRECATED), "{current_page}");

    let Some(findings) = promtool(&current_page) else {
        eprintln!("skipped the lint: promtool is not installed");
        return;
    };
    assert_eq!(findings, "");
    let expected = format!("{DEPRECATED} metric names should not contain abbreviated units\n");
    assert_eq!(promtool(&page), Some(expected));
}
