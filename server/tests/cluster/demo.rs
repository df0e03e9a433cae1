//! `treering demo`: its nodes, its control commands and its cleanup.

use super::node::{PROGRAM, run, wait_until};
use std::io::{BufRead, BufReader, Lines};
use std::net::TcpListener;
use std::process::{ChildStdout, Stdio};
use tempfile::TempDir;
use treering_launcher::{Process, private_host};

const PORT: &str = "26100";

struct Demo {
    process: Process,
    output: Lines<BufReader<ChildStdout>>,
    banner: String,
    /// The demo's `TMPDIR`.
    temporary: TempDir,
}

impl Demo {
    fn spawn(host: &str, node_count: &str) -> Demo {
        let temporary = tempfile::tempdir().unwrap();
        let mut command = treering_launcher::command(PROGRAM);
        command
            .args(["demo", "--host", host, "--port", PORT, "--nodes", node_count])
            .env("TMPDIR", temporary.path())
            // The nodes would fail if they inherited it.
            .env("TREERING_CONFIG", "/nonexistent")
            .stdout(Stdio::piped());
        let mut process = Process::spawn(command).unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Demo { process, output, banner: String::new(), temporary }
    }

    fn start(host: &str, node_count: &str) -> Demo {
        let mut demo = Demo::spawn(host, node_count);
        demo.banner = demo.read_until("The cluster is ready");
        demo
    }

    /// Returns the output up to and including the first line that contains `text`.
    fn read_until(&mut self, text: &str) -> String {
        let mut output = String::new();
        while !output.contains(text) {
            let line = self.output.next().unwrap_or_else(|| panic!("no {text:?} in:\n{output}"));
            output += &(line.unwrap() + "\n");
        }
        output
    }

    fn process_ids(&self) -> Vec<&str> {
        let rows = self.banner.lines().filter(|line| line.ends_with("/console/"));
        rows.map(|row| row.split_whitespace().nth(2).unwrap()).collect()
    }

    fn signal(&mut self, number: libc::c_int) -> bool {
        self.process.signal(number).unwrap();
        self.process.wait().unwrap().success()
    }

    fn has_files(&self) -> bool {
        self.temporary.path().read_dir().unwrap().next().is_some()
    }
}

/// Returns false for a zombie too, because init may be slow to reap an orphan.
fn is_running(process_id: &str) -> bool {
    std::fs::read_link(format!("/proc/{process_id}/exe")).is_ok()
}

/// Runs a command line, and returns its exit code and its output.
fn cli(line: &str) -> (i32, String) {
    let output = run(&line.split_whitespace().collect::<Vec<_>>());
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

#[test]
fn killed_node_returns_with_the_printed_command_and_ends_with_the_demo() {
    let host = private_host().unwrap();
    // If this fails, another program occupies the port.
    let _dynamodb_port = TcpListener::bind(format!("{host}:8000"));
    let mut demo = Demo::start(&host, "1");
    if cfg!(feature = "dynamodb") {
        let (_, rest) = demo.banner.split_once("DYNAMODB='http://").unwrap();
        let endpoint = rest.split('\'').next().unwrap();
        assert!(super::http::get(endpoint, "/").1.contains("com.amazon"));
    }
    let (node, flags) = (format!("--node {host}:{PORT}"), format!("--host {host} --port {PORT}"));
    assert_eq!(cli(&format!("put oak 600 {node}")).0, 0);
    // SAFETY: the call takes only integers.
    assert_eq!(unsafe { libc::kill(demo.process_ids()[0].parse().unwrap(), libc::SIGKILL) }, 0);
    let notice = demo.read_until("node 1 was killed by signal 9");
    assert_eq!(cli(&format!("demo kill 1 {flags}")), (0, "node 1 is already down\n".to_owned()));
    let (code, message) = cli(&format!("demo kill 2 {flags}"));
    assert!(code == 4 && message.contains("has no node 2"), "{message}");

    let restart = &notice[notice.rfind("demo restart").unwrap()..];
    let other_program = TcpListener::bind(format!("{host}:{PORT}")).unwrap();
    let (code, message) = cli(restart);
    assert!(code == 4 && message.contains("did not start: cannot listen on"), "{message}");
    drop(other_program);
    assert_eq!(cli(restart), (0, format!("node 1 is serving at {host}:{PORT}\n")));
    assert_eq!(cli(&format!("get oak {node}")).1.trim_end(), "600");

    let notice = demo.read_until("as process");
    let process_id = notice.split_whitespace().last().unwrap();
    assert!(is_running(process_id));
    assert!(!demo.signal(libc::SIGKILL));
    wait_until("the node has ended", || !is_running(process_id));
    let (code, message) = cli(restart);
    assert!(code == 3 && message.contains("no demo is running"), "{message}");
}

#[test]
fn signals_remove_the_processes_and_the_data() {
    let host = private_host().unwrap();
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
        let mut demo = Demo::start(&host, "1");
        assert!(demo.has_files() && is_running(demo.process_ids()[0]));
        assert!(demo.signal(signal), "{signal}");
        assert!(!demo.has_files() && !is_running(demo.process_ids()[0]), "{signal}");
    }
    let mut starting = Demo::spawn(&host, "3");
    starting.read_until("starting");
    assert!(starting.signal(libc::SIGINT) && !starting.has_files());
}

#[test]
fn unusable_addresses_are_rejected() {
    let host = private_host().unwrap();
    let _other_program = TcpListener::bind(format!("{host}:26121")).unwrap();
    for (flags, expected_code, expected) in [
        (format!("--port {PORT}"), 4, format!("cannot listen on {host}:26121")),
        ("--port 65515".to_owned(), 2, "at most 65514 for 3 nodes".to_owned()),
        ("--nodes 0".to_owned(), 2, "--nodes".to_owned()),
    ] {
        let (code, message) = cli(&format!("demo --host {host} {flags}"));
        assert!(code == expected_code && message.contains(&expected), "{flags}: {message}");
    }
    // This subcommand opens no port, even without the check.
    let (code, message) = cli(&format!("demo kill 1 --host 0.0.0.0 --port {PORT}"));
    assert!(code == 2 && message.contains("not a loopback address"), "{message}");
}
