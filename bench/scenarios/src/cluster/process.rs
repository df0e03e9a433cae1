//! Starts the server processes.

use crate::Result;
use std::path::Path;
use std::process::Stdio;
use treering_launcher::{Process, command, free_address, serve};

/// A node on loopback ports, with a temporary data directory. It is killed on drop.
pub(crate) struct ServerProcess {
    pub(crate) client_address: String,
    peer_address: String,
    pub(crate) process: Process,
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
        let (client_address, peer_address) = (free_address()?, free_address()?);
        let _directory = tempfile::tempdir()?;
        let mut command =
            serve(command(program), _directory.path(), [&client_address, &peer_address]);
        command.args(["--log", "off", "--memory", memory]);
        command.args(seed.iter().flat_map(|seed| ["--join", &seed.peer_address]));
        command.args(flags).stdout(Stdio::piped());
        let mut process = Process::spawn(command)?;
        let started = move || process.wait_until_serving().map(|()| process);
        let process = tokio::task::spawn_blocking(started).await??;
        Ok(ServerProcess { client_address, peer_address, process, _directory })
    }
}
