//! `/metrics` keeps its series.

use crate::lists::{Lines, assert_kept};
use crate::process::{ServerProcess, output};
use std::io::{Read, Write};
use std::net::TcpStream;

#[test]
fn metric_names_and_labels_are_kept() {
    let directory = tempfile::tempdir().unwrap();
    let node = ServerProcess::start(directory.path());
    output(&mut node.command("put oak 600"));
    output(&mut node.command("keyspace create raft --engine raft --tablets 1"));
    output(&mut node.command("put -k raft oak 600"));
    let mut stream = TcpStream::connect(&node.address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (_, page) = response.split_once("\r\n\r\n").unwrap();

    // One line for each name and for each of its labels, so that labels can be added.
    let mut lines = Lines::new();
    for sample in page.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (series, _value) = sample.rsplit_once(' ').unwrap();
        let mut parts = series.trim_end_matches('}').split(['{', ',']);
        let name = parts.next().unwrap();
        lines.insert(name.to_owned());
        for label in parts {
            // Bucket boundaries and the version are not names.
            let label = match label.split_once('=') {
                Some((name @ ("le" | "version"), _)) => name,
                _ => label,
            };
            lines.insert(format!("{name} {label}"));
        }
    }
    assert_kept("metrics", &lines);
}
