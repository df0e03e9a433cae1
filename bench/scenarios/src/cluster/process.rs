//! Starts and stops the server processes.

use crate::Result;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::ChildStdout;

/// A node on loopback ports, with a temporary data directory. It is killed on drop.
pub(crate) struct ServerProcess {
    pub(crate) client_address: String,
    peer_address: String,
    process: Child,
    /// Kept open, so that the node can still write to it.
    output: Option<ChildStdout>,
    _directory: tempfile::TempDir,
}

impl ServerProcess {
    /// Starts a node that joins `seed` or founds a cluster, and waits until it serves clients.
    pub(crate) async fn start(
        program: &Path,
        memory: &str,
        seed: Option<&ServerProcess>,
        flags: &[String],
    ) -> Result<ServerProcess> {
        let ports = [TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?];
        let client_address = ports[0].local_addr()?.to_string();
        let peer_address = ports[1].local_addr()?.to_string();
        drop(ports);
        let directory = tempfile::tempdir()?;
        let mut command = Command::new(program);
        command.args(["serve", "--listen", &client_address, "--peer-listen", &peer_address]);
        command.args(["--log", "off", "--memory", memory, "--data"]).arg(directory.path());
        command.args(seed.iter().flat_map(|seed| ["--join", &seed.peer_address]));
        let mut process = command.args(flags).stdout(Stdio::piped()).spawn()?;
        let output = process.stdout.take().and_then(|it| ChildStdout::from_std(it).ok());
        let mut node =
            ServerProcess { client_address, peer_address, process, output, _directory: directory };
        let output = node.output.as_mut().ok_or("the node's output cannot be read")?;
        BufReader::new(output).lines().next_line().await?.ok_or("the node did not start")?;
        Ok(node)
    }

    pub(crate) fn peak_rss_mib(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        Some(line.trim().trim_end_matches(" kB").parse::<u64>().ok()? >> 10)
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // Fails only if the process has already ended.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}
