//! Continuous backup: `treering archive`, and restores to a point in time.

mod access;
mod long;
mod losses;
mod quorum;
mod restores;
mod runbook;
mod windows;

use crate::backup::{Entries, connect, files, path_in, scan};
use crate::formation::wait_for_voters;
use crate::node::{NodeProcess, wait_for_value, wait_until};
use crate::s3::S3Server;
use crate::three_nodes::block_on;
use serde_json::Value;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tempfile::TempDir;
use treering_archive::base::time::format_time;
use treering_archive::{KeyspaceReport, Window};
use treering_client::Mutation;
use treering_random::Random;

const KEY: &str = "6b1f0c9a4e7d2385b6a1c0ff3d5e89724a0b7c6d1e2f3a495867f0e1d2c3b4a5";
const SCHEDULE: &str = "--keep 20m --interval 1s";
const UPLOADED: &str = "archive_uploaded_bytes_total";

/// The place of an archive, and the flags with which nodes and commands open it.
struct Target {
    url: String,
    flags: Vec<String>,
    directory: TempDir,
}

impl Target {
    fn directory() -> Target {
        let directory = TempDir::new().unwrap();
        Target { url: path_in(&directory, "archive"), flags: Vec::new(), directory }
    }

    fn bucket(s3: &S3Server) -> Target {
        let flags = vec!["--s3-config".to_owned(), s3.config.clone()];
        Target { url: s3.url("treering"), flags, ..Target::directory() }
    }

    fn encrypted(mut self, key: &str) -> Target {
        let path = path_in(&self.directory, "key");
        std::fs::write(&path, format!("{key}\n")).unwrap();
        self.flags.extend(["--archive-key".to_owned(), path]);
        self
    }

    /// Configures a node that can use the target.
    fn node(&self, flags: &[&str]) -> NodeProcess {
        let mut node = NodeProcess::new(flags);
        node.flags.extend_from_slice(&self.flags);
        node
    }

    fn join(&self, seed: &NodeProcess) -> NodeProcess {
        let mut node = self.node(&["--join", &seed.peer_address]);
        node.launch();
        node
    }

    /// Starts a cluster without keyspaces, and waits until it can lose a minority.
    fn start_cluster<const N: usize>(&self) -> [NodeProcess; N] {
        let mut nodes = vec![self.node(&[])];
        nodes[0].launch();
        ok(&nodes[0], "keyspace drop default");
        while nodes.len() < N {
            nodes.push(self.join(&nodes[0]));
        }
        wait_for_voters(&Vec::from_iter(&nodes));
        nodes.try_into().ok().unwrap()
    }

    /// Returns the arguments of `archive start`.
    fn start<'a>(&'a self, flags: &'a str) -> Vec<&'a str> {
        [vec!["archive", "start", &self.url], words(flags)].concat()
    }

    /// Returns the arguments of a command that opens the target itself.
    fn open<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        let own = [&self.url].into_iter().chain(&self.flags).map(String::as_str);
        words(line).into_iter().chain(own).collect()
    }

    /// Restores a keyspace under a new name, and returns its entries.
    fn entries_at(&self, node: &NodeProcess, keyspace: &str, at_ms: u64) -> Entries {
        let (time, copy) = (format_time(at_ms), format!("{keyspace}-{}", now_ms()));
        node.cli_ok(&self.open(&format!("restore --at {time} --keyspace {keyspace} --as {copy}")));
        scan(node, &copy)
    }

    /// Asserts that a time is outside the windows and that nothing is created. Returns the error.
    fn refusal_at(&self, node: &NodeProcess, keyspace: &str, at_ms: u64) -> String {
        let line = format!("restore --at {} -k {keyspace} --as refused", format_time(at_ms));
        let error = node.cli_err(&self.open(&line));
        assert!(error.contains("outside the window"), "{error}");
        assert!(!ok(node, "keyspace list").contains("refused"));
        error
    }

    /// Returns the size of a directory target.
    fn bytes(&self) -> u64 {
        // The cluster may delete a file meanwhile.
        files_below(&self.url).iter().filter_map(|it| it.metadata().ok()).map(|it| it.len()).sum()
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn ok(node: &NodeProcess, line: &str) -> String {
    node.cli_ok(&words(line))
}

fn json(node: &NodeProcess, line: &str) -> Value {
    serde_json::from_str(&ok(node, &format!("{line} --json"))).unwrap()
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

fn files_below(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let expand = |path: PathBuf| if path.is_dir() { files_below(path) } else { vec![path] };
    files(directory).into_iter().flat_map(expand).collect()
}

/// Writes each value under its number.
fn put_all(node: &NodeProcess, keyspace: &str, values: impl Iterator<Item = (u64, Vec<u8>)>) {
    let put = |value: Vec<u8>| vec![Mutation { value: Some(value.into()), ..Mutation::default() }];
    let mut writes = values.map(|(number, value)| (number.to_string(), put(value))).peekable();
    block_on(async {
        let keyspace = connect(node, keyspace).await;
        while writes.peek().is_some() {
            for outcome in keyspace.write_batch(writes.by_ref().take(2000)).await {
                outcome.unwrap();
            }
        }
    });
}

/// Writes new, incompressible values.
fn put_random(node: &NodeProcess, keyspace: &str, numbers: Range<u64>, value_bytes: usize) {
    let mut random = Random::scrambled(now_ms());
    let mut value = || (0..value_bytes / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect();
    put_all(node, keyspace, numbers.map(|number| (number, value())));
}

/// Polls `archive status --json` until `condition` holds, and returns that status.
#[track_caller]
fn wait_for_status(node: &NodeProcess, condition: impl FnMut(&Value) -> bool) -> Value {
    wait_for_value(|| json(node, "archive status"), condition)
}

/// Returns the report of the latest keyspace with this name, or an empty one.
fn report(status: &Value, name: &str) -> KeyspaceReport {
    let reports: Vec<KeyspaceReport> = serde_json::from_value(status["keyspaces"].clone()).unwrap();
    reports.into_iter().filter(|it| it.name == name).max_by_key(|it| it.id).unwrap_or_default()
}

fn has_problems(status: &Value) -> bool {
    !status["problems"].as_array().unwrap().is_empty()
}

/// Waits until the present state of a keyspace can be restored, and returns its `N` windows.
#[track_caller]
fn wait_for_windows<const N: usize>(node: &NodeProcess, name: &str) -> [Window; N] {
    let now_ms = now_ms();
    let status = wait_for_status(node, |it| report(it, name).protected_ms > now_ms);
    let windows = report(&status, name).windows;
    assert_eq!(windows.len(), N, "{status:#}");
    windows.try_into().unwrap()
}
