//! What clients see of a node that was paused, and the limits on the resets of a connection.

use super::formation::start_nodes;
use super::node::{NodeProcess, free_address, run};
use super::three_nodes::block_on;
use futures_util::future::join_all;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::pipe_request::Operation;
use treering_client::proto::{GetRequest, PipeRequest};

fn get(keyspace: &str) -> GetRequest {
    GetRequest { keyspace: keyspace.into(), key: "oak".into(), ..GetRequest::default() }
}

#[test]
fn calls_that_are_cancelled_during_a_pause_leave_the_connection_open() {
    let node = NodeProcess::start(&[]);
    block_on(async {
        let client = KvClient::connect(format!("http://{}", node.client_address)).await.unwrap();
        let (requests, receiver) = mpsc::channel(1);
        let mut pipe = client.clone().pipe(ReceiverStream::new(receiver)).await.unwrap();
        node.signal(libc::SIGSTOP);
        let calls = (0..500).map(async |_| client.clone().get(get("")).await);
        tokio::time::timeout(Duration::from_millis(300), join_all(calls)).await.unwrap_err();
        // The connection sends the resets meanwhile.
        tokio::time::sleep(Duration::from_millis(100)).await;
        node.signal(libc::SIGCONT);
        let operation = Some(Operation::Get(get("")));
        requests.send(PipeRequest { id: 7, operation, extended_operation: None }).await.unwrap();
        assert_eq!(pipe.get_mut().message().await.unwrap().unwrap().id, 7);
    });
}

#[test]
#[ignore = "ci"]
fn node_without_a_majority_never_reports_a_keyspace_as_absent() {
    let nodes = start_nodes(3, &[]);
    let (others, stale) = (&nodes[..2], &nodes[2]);
    let code = |keyspace| {
        block_on(async {
            let client = KvClient::connect(format!("http://{}", stale.client_address)).await;
            client.unwrap().get(get(keyspace)).await.unwrap_err().code()
        })
    };
    assert_eq!(code("forest"), Code::NotFound);
    // The node cannot tell their pause from one of its own, in which they created the keyspace.
    others.iter().for_each(|node| node.signal(libc::SIGSTOP));
    assert_eq!(code("forest"), Code::Unavailable);
    others.iter().for_each(|node| node.signal(libc::SIGCONT));
}

#[test]
#[ignore = "ci"]
fn commands_that_wait_outlast_a_pause_of_their_node() {
    let nodes = start_nodes(3, &[]);
    nodes[0].signal(libc::SIGSTOP);
    let commands = [&["status"][..], &["compare"], &["node", "can-stop", "2"]];
    let mut commands = commands.map(|it| nodes[0].start_cli(&[it, &["--wait"]].concat()));
    let _errors = commands.each_mut().map(|command| {
        let mut lines = BufReader::new(command.stderr.take().unwrap()).lines();
        let line = lines.next().unwrap().unwrap();
        assert!(line.contains("retrying for up to 30 s: cannot reach any node"), "{line}");
        lines
    });
    nodes[0].signal(libc::SIGCONT);
    assert_eq!(commands.map(|mut it| it.wait().unwrap().code()), [Some(0); 3]);
}

#[test]
#[ignore = "ci"]
fn command_that_waits_gives_up_on_an_absent_node() {
    let output = run(&["status", "--wait", "--node", &free_address()]);
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!((output.status.code(), errors.lines().count()), (Some(3), 2), "{errors}");
}

#[test]
fn endless_stream_errors_close_the_connection() {
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const GO_AWAY: u8 = 7;
    let node = NodeProcess::start(&[]);
    for address in [&node.client_address, &node.peer_address] {
        let mut socket = TcpStream::connect(address).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
        let reset_count = (0..2000u32).position(|number| {
            // The request has a method, but no scheme and no path.
            let stream = (2 * number + 1).to_be_bytes();
            socket.write_all(&[&[0, 0, 1, HEADERS, 5], &stream[..], &[0x82]].concat()).unwrap();
            loop {
                let mut head = [0; 9];
                socket.read_exact(&mut head).unwrap();
                let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
                socket.read_exact(&mut vec![0; length as usize]).unwrap();
                if matches!(head[3], RESET | GO_AWAY) {
                    return head[3] == GO_AWAY;
                }
            }
        });
        assert_eq!(reset_count, Some(1024), "{address}");
    }
}
