//! The test harness: runs MinIO on loopback, with one bucket.

use super::http;
use super::node::{free_address, signal, wait_until};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;
use treering_launcher::Process;

pub(crate) const ACCESS_KEY_ID: &str = "dummy-access-key";
pub(crate) const SECRET_ACCESS_KEY: &str = "dummy-secret-7Qx2Vh9LpZ4w";
const BUCKET: &str = "backups";

/// An S3 server. Its process is killed on drop.
pub(crate) struct S3Server {
    /// The file for `--s3-config`.
    pub(crate) config: String,
    pub(crate) address: String,
    program: PathBuf,
    process: Option<Process>,
    directory: TempDir,
}

fn find_program() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/s3/bin");
    let directories = std::env::split_paths(&path).chain([installed]);
    directories.map(|it| it.join("minio")).find(|it| it.is_file())
}

impl S3Server {
    /// Starts a server. Returns `None` if the test must be skipped.
    pub(crate) fn start() -> Option<S3Server> {
        let Some(program) = find_program() else {
            assert!(std::env::var_os("CI").is_none(), "minio is not installed");
            println!("skipped: requires minio; see CONTRIBUTING.md");
            return None;
        };
        let (directory, address) = (TempDir::new().unwrap(), free_address());
        let config = format!("{}/s3.toml", directory.path().display());
        let text = format!(
            "endpoint = 'http://{address}'\nregion = 'us-east-1'\n\
             access_key_id = '{ACCESS_KEY_ID}'\nsecret_access_key = '{SECRET_ACCESS_KEY}'\n"
        );
        std::fs::write(&config, text).unwrap();
        let mut server = S3Server { config, address, program, directory, process: None };
        // With a single drive, each directory is a bucket.
        std::fs::create_dir_all(server.path("")).unwrap();
        server.launch();
        Some(server)
    }

    pub(crate) fn url(&self, prefix: &str) -> String {
        format!("s3://{BUCKET}/{prefix}")
    }

    /// Returns the directory in which MinIO stores an object, or the objects with a prefix.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join("data").join(BUCKET).join(name)
    }

    /// Starts the process and waits until it serves.
    pub(crate) fn launch(&mut self) {
        assert!(self.process.is_none());
        let (mut command, home) = (Command::new(&self.program), self.directory.path());
        command.args(["server", "--quiet", "--address", &self.address]).arg(home.join("data"));
        command.stdin(Stdio::null()).env_clear().env("HOME", home).envs([
            ("MINIO_UPDATE", "off"),
            ("MINIO_BROWSER", "off"),
            ("MINIO_ROOT_USER", ACCESS_KEY_ID),
            ("MINIO_ROOT_PASSWORD", SECRET_ACCESS_KEY),
        ]);
        let process = self.process.insert(Process::spawn(command).unwrap());
        wait_until("minio serves", || {
            assert_eq!(process.try_wait().unwrap(), None, "minio has exited");
            let response = http::try_request(&self.address, "GET /minio/health/cluster", None, b"");
            matches!(response, Ok((200, _)))
        });
    }

    /// Kills the process with SIGKILL, if it is running.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Stops the process, so that connections succeed but get no response.
    pub(crate) fn hang(&self) {
        signal(self.process.as_ref().unwrap(), libc::SIGSTOP);
    }

    /// Undoes [`S3Server::hang`].
    pub(crate) fn resume(&self) {
        signal(self.process.as_ref().unwrap(), libc::SIGCONT);
    }
}
