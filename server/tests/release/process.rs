//! Runs the programs under test.

use crate::lists::recording_from;
use serde_json::Value;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use treering_launcher::Process;
pub(crate) use treering_launcher::wait_until;

/// Only a failing test waits this long.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);

fn path_of(name: &str) -> PathBuf {
    match recording_from() {
        Some(directory) => directory.join(name),
        None => Path::new(env!("CARGO_BIN_EXE_treering")).with_file_name(name),
    }
}

/// Returns whether a program of another package is built. In CI it must be.
pub(crate) fn is_built(name: &str) -> bool {
    if path_of(name).exists() {
        return true;
    }
    let reason = format!("{name} is not built; run `cargo build --workspace --bins` first");
    assert!(std::env::var_os("CI").is_none() && recording_from().is_none(), "{reason}");
    // The test harness would hide the output of `eprintln!`.
    std::io::stderr().write_all(format!("skipped: {reason}\n").as_bytes()).unwrap();
    false
}

/// Returns a command for the program `name` that ignores the caller's Treering settings.
pub(crate) fn program(name: &str) -> Command {
    treering_launcher::command(path_of(name))
}

/// Runs a command that must exit with `code`, and returns its standard output.
pub(crate) fn output_with_code(command: &mut Command, code: i32) -> String {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{command:?}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command that must succeed, and returns its standard output.
pub(crate) fn output(command: &mut Command) -> String {
    output_with_code(command, 0)
}

/// Returns two unused loopback addresses, for clients and for peers.
pub(crate) fn free_addresses() -> [String; 2] {
    [(); 2].map(|()| treering_launcher::free_address().unwrap())
}

/// A server process, killed on drop.
pub(crate) struct ServerProcess {
    pub(crate) address: String,
    process: Process,
}

impl ServerProcess {
    /// Returns the command that serves `data` on a client address and a peer address.
    pub(crate) fn serve_command(data: &Path, [client, peer]: &[String; 2]) -> Command {
        let mut command = treering_launcher::serve(program("treering"), data, [client, peer]);
        command.args(["--memory", "64MiB", "--threads", "1", "--log", "error,openraft=off"]);
        command
    }

    /// Starts `command` without waiting for the node to serve.
    pub(crate) fn spawn(mut command: Command, address: &str) -> ServerProcess {
        command.stdout(Stdio::piped());
        ServerProcess { address: address.to_owned(), process: Process::spawn(command).unwrap() }
    }

    /// Starts a node on unused ports and waits until it serves.
    pub(crate) fn start(data: &Path) -> ServerProcess {
        let addresses = free_addresses();
        let mut command = ServerProcess::serve_command(data, &addresses);
        command.args(["--cluster", "fixture"]);
        let mut node = ServerProcess::spawn(command, &addresses[0]);
        node.wait_until_serving();
        node
    }

    pub(crate) fn wait_until_serving(&mut self) {
        self.process.wait_until_serving().expect(&self.address);
    }

    /// Returns a client command for this node. `arguments` are separated by spaces.
    pub(crate) fn command(&self, arguments: &str) -> Command {
        let mut command = program("treering");
        command.args(arguments.split(' ')).args(["--node", &self.address]);
        command
    }

    pub(crate) fn status(&self) -> Value {
        serde_json::from_str(&output(&mut self.command("status --json"))).unwrap()
    }

    pub(crate) async fn channel(&self) -> tonic::transport::Channel {
        let endpoint = tonic::transport::Endpoint::new(format!("http://{}", self.address));
        endpoint.unwrap().connect().await.unwrap()
    }
}
