//! MinIO, and an HTTP server that follows a script.

use crate::storage::s3::{Bucket, Config};
use base64::prelude::{BASE64_STANDARD, Engine};
use md5::{Digest, Md5};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

pub(super) const KEYS: &str = "access_key_id = 'SECRET-id'\nsecret_access_key = 'SECRET-key'";

pub(super) fn open(address: SocketAddr, bucket: &str, prefix: &str, settings: &str) -> Bucket {
    let config = Config::parse(format!("endpoint = 'http://{address}'\n{settings}").as_bytes());
    Bucket::open(bucket, prefix, &config.unwrap(), &|_| None).unwrap()
}

/// A server with one bucket, named `bucket`.
pub(super) struct Minio {
    pub(super) address: SocketAddr,
    process: Child,
    _home: TempDir,
}

impl Minio {
    /// Returns `None` if `minio` is not installed, except in CI.
    pub(super) async fn start() -> Option<Minio> {
        let home = TempDir::new().unwrap();
        std::fs::create_dir_all(home.path().join("data/bucket")).unwrap();
        let address = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let process = Command::new("minio")
            .args(["server", "--quiet", "--address", &address.to_string()])
            .arg(home.path().join("data"))
            .env("HOME", home.path())
            .envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")])
            .envs([("MINIO_ROOT_USER", "SECRET-id"), ("MINIO_ROOT_PASSWORD", "SECRET-key")])
            .envs([("MINIO_SITE_REGION", "us-east-1"), ("AWS_EC2_METADATA_DISABLED", "true")])
            .stdout(Stdio::null())
            .spawn();
        if let Err(error) = &process {
            assert!(std::env::var_os("CI").is_none(), "cannot run minio: {error}");
            eprintln!("skipped: cannot run minio: {error}");
        }
        let mut minio = Minio { address, process: process.ok()?, _home: home };
        let bucket = open(address, "bucket", "start", KEYS);
        for attempt in 0.. {
            let Err(error) = bucket.put("ready", "".into()).await else { break };
            assert!(attempt < 60 && minio.process.try_wait().unwrap().is_none(), "{error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Some(minio)
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

/// Returns true if Amazon S3 accepts the request in a bucket with Object Lock.
fn has_checksum(head: &str, body: &[u8]) -> bool {
    let header = format!("content-md5: {}\r", BASE64_STANDARD.encode(Md5::digest(body)));
    !head.starts_with("PUT ") || head.contains(&header) && head.contains("content-md5;")
}

/// Answers each request with the next response, and closes the connection. It rejects an upload
/// without a signed checksum.
pub(super) struct Mock {
    pub(super) address: SocketAddr,
    pub(super) bucket: Bucket,
    responses: UnboundedSender<String>,
    /// The request lines and headers.
    pub(super) requests: UnboundedReceiver<String>,
}

impl Mock {
    pub(super) async fn start() -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (responses, mut script) = unbounded_channel::<String>();
        let (log, requests) = unbounded_channel();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let (mut socket, mut head) = (BufReader::new(socket), String::new());
                while socket.read_line(&mut head).await.is_ok_and(|bytes| bytes > 2) {}
                let length = head.lines().find_map(|it| it.strip_prefix("content-length: "));
                let bytes = length.map_or(0, |it| it.parse().unwrap());
                let mut body = vec![0; bytes];
                if !head.is_empty() && socket.read_exact(&mut body).await.is_ok() {
                    let is_valid = has_checksum(&head, &body);
                    log.send(head).ok()?;
                    let refusal = || rejection(400, "InvalidRequest");
                    let response = if is_valid { script.recv().await? } else { refusal() };
                    socket.write_all(response.as_bytes()).await.ok()?;
                }
            }
            Some(())
        });
        Mock { address, bucket: open(address, "bucket", "a", KEYS), responses, requests }
    }

    pub(super) fn script(&self, responses: impl IntoIterator<Item = String>) {
        responses.into_iter().for_each(|it| self.responses.send(it).unwrap());
    }

    /// Requires one request since the last call for each of `expected`, which it must contain.
    #[track_caller]
    pub(super) fn assert_requests(&mut self, expected: &[&str]) -> Vec<String> {
        let heads = Vec::from_iter(std::iter::from_fn(|| self.requests.try_recv().ok()));
        let is_match = heads.iter().zip(expected).all(|(head, it)| head.contains(it));
        assert!(is_match && heads.len() == expected.len(), "{heads:#?}");
        heads
    }
}

pub(super) fn response(status: u16, body: &str) -> String {
    let headers = format!("connection: close\r\netag: v1\r\ncontent-length: {}", body.len());
    format!("HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{body}")
}

pub(super) fn rejection(status: u16, code: &str) -> String {
    response(status, &format!("<Error><Code>{code}</Code><Message>SECRET</Message></Error>"))
}
