//! Tests what an operator observes: the event log, `status`, clock skew and revoked admin calls.

use super::node::{NodeProcess, wait_for_value};
use serde_json::Value;
use std::fmt::Debug;
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tempfile::NamedTempFile;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};
use treering_server::base::wire::v1::admin_client::AdminClient;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{
    BackupRequest, GetRequest, Level, PutRequest, ReadOptions, StatusRequest, WriteOptions,
};
use treering_server::net::tokens;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Polls `probe` until it returns `Ok`.
#[track_caller]
fn eventually<T: Debug>(probe: impl FnMut() -> Result<T, String>) -> T {
    wait_for_value(probe, Result::is_ok).unwrap()
}

/// Polls `text` until it contains `expected`, and returns it.
#[track_caller]
fn wait_for_text(expected: &str, text: impl FnMut() -> String) -> String {
    wait_for_value(text, |text| text.contains(expected))
}

#[track_caller]
fn wait_for_status(node: &NodeProcess, expected: &str) -> String {
    wait_for_text(expected, || node.cli_ok(&["status"]))
}

fn status_json(node: &NodeProcess) -> Value {
    serde_json::from_str(&node.cli_ok(&["status", "--json"])).unwrap()
}

fn metric(node: &NodeProcess, name: &str) -> f64 {
    let mut stream = TcpStream::connect(&node.client_address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no {name} in:\n{page}")).parse().unwrap()
}

/// The log of a node, and how far the test has read it.
struct Log {
    file: NamedTempFile,
    position: usize,
}

impl Log {
    /// Starts `node` with its log in a file.
    fn start(node: &mut NodeProcess) -> Log {
        if !node.flags.iter().any(|flag| flag == "--log") {
            node.flags.extend(["--log", "info,openraft=off"].map(str::to_owned));
        }
        let (file, mut command) = (NamedTempFile::new().unwrap(), node.command());
        command.stderr(file.reopen().unwrap());
        node.launch_with(command);
        Log { file, position: 0 }
    }

    fn text(&self) -> String {
        std::fs::read_to_string(self.file.path()).unwrap()
    }

    /// Waits until all of `expected` have been logged since the previous call.
    #[track_caller]
    fn expect(&mut self, expected: &[&str]) {
        let mut end = 0;
        for part in expected {
            let text = wait_for_text(part, || self.text().split_off(self.position));
            end = end.max(text.find(part).unwrap() + part.len());
        }
        self.position += end;
    }

    fn count(&self, part: &str) -> usize {
        self.text().matches(part).count()
    }
}

/// Starts a node without the default keyspace, whose moves would appear in the log.
fn start_first_node() -> (NodeProcess, Log) {
    let mut node = NodeProcess::new(&[]);
    let log = Log::start(&mut node);
    node.cli_ok(&["keyspace", "drop", "default"]);
    (node, log)
}

#[test]
fn log_has_one_line_for_each_change_of_the_cluster() {
    let (first, mut log) = start_first_node();
    log.expect(&["this is node 1 of cluster", "node 1 is the metadata leader"]);
    first.cli_ok(&["keyspace", "create", "forest", "--factor", "1", "--tablets", "8"]);
    log.expect(&["keyspace \"forest\" was created (replication factor: 1, tablets: 8)"]);
    let join = ["--join", &first.peer_address];

    let _second = NodeProcess::start(&[&join[..], &["--rack", r"a\b"]].concat());
    log.expect(&["node 2 joined at", r"/a\\b", "(tablets to move: 4)", "rebalancing finished"]);
    assert_eq!(log.count("rebalancing"), 2, "{}", log.text());
    let mut third = NodeProcess::start(&join);
    log.expect(&["node 3 joined at", "metadata voters: 1, 2, 3"]);
    first.wait_for_rebalancing();
    let status = wait_for_status(&first, "3 nodes, all up");
    assert!(status.contains("; voters: 1, 2, 3\n") && status.contains(r"/a\\b"), "{status}");

    third.kill();
    log.expect(&["node 3 is down"]);
    third.launch();
    log.expect(&["node 3 is up"]);
    third.kill();
    let _fourth = NodeProcess::start(&[&join[..], &["--replace", "3"]].concat());
    log.expect(&["node 4 replaced node 3 at", "metadata voters: 1, 2, 4"]);
    first.wait_for_rebalancing();

    first.cli_ok(&["node", "drain", "4"]);
    log.expect(&["node 4 is draining", "node 4 is drained and can be removed"]);
    first.cli_ok(&["node", "remove", "4"]);
    log.expect(&["node 4 was removed"]);
    first.cli_ok(&["keyspace", "drop", "forest"]);
    log.expect(&["keyspace \"forest\" was dropped"]);
    let counts = ["joined", "replaced", "was removed", "draining"].map(|part| log.count(part));
    assert_eq!(counts, [2, 1, 1, 1], "{}", log.text());
}

#[test]
#[ignore = "ci"]
fn change_and_loss_of_the_leader_are_logged_and_shown() {
    let (mut first, _) = start_first_node();
    let mut second = NodeProcess::new(&["--join", &first.peer_address]);
    let mut log = Log::start(&mut second);
    let mut third = NodeProcess::start(&["--join", &first.peer_address]);
    log.expect(&["metadata voters: 1, 2, 3"]);
    wait_for_status(&third, "voters: 1, 2, 3");
    assert_eq!(
        log.count("keyspace \"default\""),
        0,
        "changes from before the node joined must not be logged"
    );

    first.kill();
    let leader = eventually(|| match status_json(&second)["leader"].as_u64().unwrap() {
        leader @ (2 | 3) => Ok(leader),
        leader => Err(format!("the leader is {leader}")),
    });
    log.expect(&[&format!("node {leader} is the metadata leader")]);
    third.kill();
    log.expect(&["no metadata leader"]);
    let status = wait_for_status(&second, "3 nodes, 2 DOWN, NO LEADER");
    assert!(status.contains("metadata leader: none"), "{status}");
    let status = status_json(&second);
    assert_eq!(status["voters"], serde_json::json!([1, 2, 3]));
    assert_eq!(status["is_healthy"], false);
}

/// A small file system in memory, unmounted on drop.
struct Tmpfs(PathBuf);

impl Tmpfs {
    fn mount(path: &Path) -> Option<Tmpfs> {
        let mut mount = Command::new("mount");
        let output = mount.args(["-t", "tmpfs", "-o", "size=128m", "tmpfs"]).arg(path).output();
        output.is_ok_and(|output| output.status.success()).then(|| Tmpfs(path.to_owned()))
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Lazy, because the node may still be running. A failure only leaves the mount behind.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn full_disk_and_recovery_are_logged_and_shown() {
    let mut node = NodeProcess::new(&[]);
    let Some(_tmpfs) = Tmpfs::mount(node.data_path()) else {
        return println!("skipped: mounting a tmpfs requires root");
    };
    let mut log = Log::start(&mut node);
    let filler = node.data_path().join("filler");
    let mut file = File::options().create(true).append(true).open(&filler).unwrap();
    let value = "x".repeat(100_000);
    let status = wait_for_text("1 node, 1 DEGRADED", || {
        // Repeated, because the engine deletes its ballast file (reserved space) when the disk
        // first fills up.
        while file.write_all(&[0; 1 << 16]).is_ok() {}
        node.cli(&["put", "oak", &value]);
        node.cli_ok(&["status"])
    });
    assert!(status.contains("disk full") && !status.contains("all up"), "{status}");
    log.expect(&["disk full: writes are rejected"]);

    file.set_len(0).unwrap();
    log.expect(&["disk space recovered"]);
    wait_for_status(&node, "1 node, all up");
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Reads a key through `node` alone, without the routing of the client library.
/// Returns the expiry of its value, or `None` if it has no value.
fn expiry_ms(node: &NodeProcess, key: &'static str, level: Level) -> Option<u64> {
    let options = ReadOptions { level: level.into(), ..Default::default() };
    let (keyspace, options) = ("ttl".to_owned(), Some(options));
    let get = GetRequest { keyspace, key: key.into(), options, ..GetRequest::default() };
    let response = eventually(|| {
        block_on(async { KvClient::new(channel(node)).get(get.clone()).await })
            .map_err(|error| error.to_string())
    });
    response.into_inner().values.first().map(|value| value.expires_ms)
}

/// Writes a key through `node` alone, and waits until all replicas have it.
fn put_with_ttl(node: &NodeProcess, key: &'static str, ttl_ms: u64) {
    let options = WriteOptions { level: Level::All.into(), ..Default::default() };
    let (keyspace, options) = ("ttl".to_owned(), Some(options));
    let put = PutRequest { keyspace, key: key.into(), ttl_ms, options, ..PutRequest::default() };
    eventually(|| {
        block_on(async { KvClient::new(channel(node)).put(put.clone()).await })
            .map_err(|error| error.to_string())
    });
}

fn channel(node: &NodeProcess) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.client_address)).unwrap();
    // A small window keeps the server from sending a stream far ahead of the test.
    endpoint.initial_stream_window_size(1 << 16).connect_lazy()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, future).await.unwrap() })
}

/// Returns the environment of a process whose clock is `skew_s` ahead.
pub(crate) fn shifted_clock(libfaketime: &Path, skew_s: i32) -> Vec<(String, String)> {
    let environment = [
        ("LD_PRELOAD", libfaketime.display().to_string()),
        ("FAKETIME", format!("{skew_s:+}")),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ];
    environment.map(|(name, value)| (name.to_owned(), value)).into()
}

#[test]
#[ignore = "ci"]
fn skewed_clock_is_reported_and_does_not_affect_ttls() {
    const TTL_MS: u64 = 600_000;
    let Some(libfaketime) = treering_launcher::libfaketime() else {
        return println!("skipped: requires the package libfaketime");
    };
    let (first, mut log) = start_first_node();
    let [_second, mut third] =
        [(); 2].map(|()| NodeProcess::start(&["--join", &first.peer_address]));
    first.cli_ok(&["keyspace", "create", "ttl", "--factor", "3", "--tablets", "1"]);
    put_with_ttl(&first, "live", TTL_MS);
    put_with_ttl(&first, "expired", 1);

    for (skew_s, direction) in [(3600, "ahead of"), (-3600, "behind")] {
        third.kill();
        third.environment = shifted_clock(&libfaketime, skew_s);
        let mut third_log = Log::start(&mut third);
        for level in [Level::One, Level::Quorum] {
            assert!(expiry_ms(&third, "live", level).is_some(), "{skew_s} s, {level:?}");
            assert_eq!(expiry_ms(&third, "expired", level), None, "{skew_s} s, {level:?}");
        }
        put_with_ttl(&third, "new", TTL_MS);
        let expiry_ms = expiry_ms(&first, "new", Level::Quorum).unwrap();
        assert!(expiry_ms.abs_diff(now_ms() + TTL_MS) < TTL_MS / 2, "{skew_s} s");

        let skew_text = format!(" s {direction} the cluster time");
        third_log.expect(&["the clock of node 3 is ", &skew_text]);
        let status = wait_for_status(&first, "3 nodes, 1 DEGRADED");
        assert!(status.contains(&skew_text), "{status}");
        let reported_skew_ms = status_json(&third)["nodes"][2]["clock_skew_ms"].as_f64().unwrap();
        for measured_s in [reported_skew_ms / 1000.0, metric(&third, "treering_clock_skew_seconds")]
        {
            assert!((measured_s - f64::from(skew_s)).abs() < 60.0, "{measured_s}");
        }
    }
    log.expect(&["the clock of node 3 is 3"]);
    third.kill();
    third.environment.clear();
    let _third_log = Log::start(&mut third);
    log.expect(&["the clock of node 3 is in sync again"]);
    wait_for_status(&first, "3 nodes, all up");
}

/// A token file in which each token's secret is its name.
struct TokenFile(NamedTempFile);

impl TokenFile {
    fn new(rights: &[(&str, &str)]) -> TokenFile {
        let file = TokenFile(NamedTempFile::new().unwrap());
        file.write(rights);
        file
    }

    fn write(&self, rights: &[(&str, &str)]) {
        let entry = |(name, rights): &(&str, &str)| {
            let hash = tokens::hash(name);
            format!("[[token]]\nname = '{name}'\nsha256 = '{hash}'\nrights = '{rights}'\n")
        };
        // Replaced atomically, because the node also reloads the file periodically.
        let temporary_path = self.0.path().with_extension("next");
        std::fs::write(&temporary_path, rights.iter().map(entry).collect::<String>()).unwrap();
        std::fs::rename(temporary_path, self.0.path()).unwrap();
    }

    fn start_node(&self) -> NodeProcess {
        NodeProcess::start(&["--tokens", self.0.path().to_str().unwrap()])
    }

    /// Replaces the tokens and waits until `node` has loaded them.
    fn replace(&self, node: &NodeProcess, rights: &[(&str, &str)]) {
        self.write(&[rights, &[("marker", "read")]].concat());
        node.signal(libc::SIGHUP);
        wait_for_text("cluster", || {
            String::from_utf8(node.cli(&["status", "--token", "marker"]).stdout).unwrap()
        });
    }
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

#[test]
fn backup_stream_ends_when_its_token_loses_permission() {
    let tokens = TokenFile::new(&[("backup", "admin")]);
    let node = tokens.start_node();
    block_on(async {
        // More incompressible data than the server buffers for a stream.
        let mut random = treering_random::Random::new(1);
        for key in 0..8_u8 {
            let value = (0..1 << 17).flat_map(|_| random.next_u64().to_le_bytes());
            let (key, value) = (vec![key].into(), value.collect());
            let put = with_token("backup", PutRequest { key, value, ..PutRequest::default() });
            KvClient::new(channel(&node)).put(put).await.unwrap();
        }
        let mut admin = AdminClient::new(channel(&node));
        let backup = admin.backup(with_token("backup", BackupRequest {})).await;
        let mut stream = backup.unwrap().into_inner();
        let first_chunk = stream.message().await.unwrap().unwrap();
        tokens.replace(&node, &[("backup", "write")]);
        let mut received_bytes = first_chunk.bytes.len() as u64;
        let error = loop {
            match stream.message().await {
                Ok(chunk) => {
                    received_bytes +=
                        chunk.expect("the backup must not complete").bytes.len() as u64
                }
                Err(error) => break error,
            }
        };
        assert_eq!(error.code(), Code::PermissionDenied, "{error}");
        assert!(received_bytes < first_chunk.total_bytes);
    });
}

#[test]
fn waiting_status_call_ends_when_its_token_is_revoked() {
    let tokens = TokenFile::new(&[("root", "admin"), ("watcher", "read")]);
    let first = tokens.start_node();
    let root = |arguments: &[&str]| first.cli_ok(&[arguments, &["--token", "root"]].concat());
    root(&["keyspace", "drop", "default"]);
    root(&["keyspace", "create", "forest", "--factor", "1", "--tablets", "1"]);
    // A tablet migration to a node that is down never finishes, so the status call keeps waiting.
    drop(NodeProcess::start(&["--join", &first.peer_address]));
    root(&["keyspace", "factor", "forest", "2"]);
    block_on(async {
        let mut admin = AdminClient::new(channel(&first));
        let mut same_connection = admin.clone();
        // `at_rest` delays the response until no rebalancing is in progress.
        let waiting_request = StatusRequest { at_rest: true, ..StatusRequest::default() };
        let local_request = StatusRequest { is_local: true, ..StatusRequest::default() };
        let (wait_result, ()) =
            tokio::join!(admin.status(with_token("watcher", waiting_request)), async {
                // The earlier call has been admitted when this one returns.
                same_connection.status(with_token("watcher", local_request)).await.unwrap();
                tokens.replace(&first, &[]);
            });
        assert_eq!(wait_result.unwrap_err().code(), Code::Unauthenticated);
    });
}
