//! Sends requests with timeouts and retries.

use super::config::{Config, Environment};
use super::failure::Failure;
use super::signer::Signer;
use super::transport::{Connector, Server};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::random_id;
use crate::storage::name;
use bytes::Bytes;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStoreExt, RetryConfig};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The time for a response, in addition to that of the transfer. A request that exceeds it may have
/// used a dead connection, so it gets one more attempt, with twice the time.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
const RETRY_COUNT: u32 = 5;
/// The delay doubles with each retry. With jitter, the delays add up to between 1.5 and 3.1 s.
const FIRST_DELAY_MS: u64 = 50;
/// A command has no later round that repeats its work, so it retries for this long once the server
/// has responded.
const PATIENCE: Duration = Duration::from_secs(30);

/// Returns the time in which the slowest supported connection transfers `bytes`.
pub(super) fn transfer_time(bytes: u64) -> Duration {
    Duration::from_secs(bytes / BYTES_PER_SECOND_MIN)
}

/// The connections to a bucket, and the prefix within it.
pub(super) struct Client {
    pub(super) s3: AmazonS3,
    pub(super) prefix: String,
    url: String,
    endpoint: String,
    origin: String,
    pub(super) server: Arc<Server>,
    is_patient: bool,
}

impl Client {
    pub(super) fn new(
        bucket: &str,
        prefix: &str,
        config: &Config,
        environment: Environment<'_>,
    ) -> Result<Client> {
        let endpoint = config.endpoint(bucket)?;
        let options = ClientOptions::new()
            .with_allow_http(endpoint.starts_with("http://"))
            .with_connect_timeout(RESPONSE_TIMEOUT)
            .with_timeout_disabled();
        let certificates = config.certificates()?.into_iter();
        let builder = config
            .builder(environment)?
            .with_endpoint(&endpoint)
            .with_bucket_name(bucket)
            .with_client_options(certificates.fold(options, ClientOptions::with_root_certificate))
            .with_http_connector(Connector(None))
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        // The other settings have been checked.
        let refuse = |_| {
            let remedy = "check ca_file and the system's certificates";
            ErrorKind::Invalid.with_message(format!("cannot set up TLS for S3; {remedy}"))
        };
        let provider = Arc::clone(builder.clone().build().map_err(refuse)?.credentials());
        let server = Arc::new(Server::new(Signer::new(Arc::clone(&provider), config.region()?)));
        let builder = builder.with_credentials(provider).with_skip_signature(true);
        let s3 = builder.with_http_connector(Connector(Some(Arc::clone(&server)))).build();
        Ok(Client {
            s3: s3.map_err(refuse)?,
            prefix: prefix.into(),
            url: format!("s3://{}", name::join(bucket, prefix)),
            endpoint,
            origin: config.origin(),
            server,
            is_patient: config.is_patient,
        })
    }

    pub(super) fn describe(&self, name: &str) -> String {
        name::join(&self.url, name)
    }

    pub(super) fn key(&self, name: &str) -> Result<Path> {
        name::check(name)?;
        Path::parse(name::join(&self.prefix, name))
            .map_err(|it| ErrorKind::Invalid.with_message(it))
    }

    pub(super) fn error(&self, action: &str, name: &str, failure: Failure) -> Error {
        let (kind, mut cause) = failure.explain(&self.endpoint);
        // No setting helps with a server that is busy or full.
        if kind == ErrorKind::Invalid || !matches!(failure, Failure::Rejected { .. }) {
            cause = format!("{cause}; {}", self.origin);
        }
        kind.with_message(format!("cannot {action} {}: {cause}", self.describe(name)))
    }

    /// Sends a request that is safe to repeat, and allows each attempt `extra_time`.
    pub(super) async fn send<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        extra_time: Duration,
        request: impl Fn() -> F,
    ) -> std::result::Result<T, Failure> {
        let (mut retry_count, mut timeout_count, mut first_failure) = (0, 0, None);
        loop {
            let attempt = async { request().await.map_err(Failure::from) };
            let limit = RESPONSE_TIMEOUT * (1 + timeout_count) + extra_time;
            let failure = match timeout(limit, attempt).await.unwrap_or(Err(Failure::Timeout)) {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            timeout_count += u32::from(matches!(failure, Failure::Timeout));
            let waits = first_failure.get_or_insert_with(Instant::now).elapsed() < PATIENCE
                && self.is_patient
                && self.server.has_responded.load(Relaxed);
            let has_attempts = retry_count < RETRY_COUNT && timeout_count < 2;
            if !failure.is_transient() || !(has_attempts || waits) {
                return Err(failure);
            }
            let delay_ms = FIRST_DELAY_MS << retry_count.min(RETRY_COUNT);
            sleep(Duration::from_millis(delay_ms + random_id() % delay_ms)).await;
            retry_count += 1;
        }
    }

    pub(super) async fn put(&self, name: &str, contents: Bytes) -> Result<()> {
        let (key, time) = (self.key(name)?, transfer_time(contents.len() as u64));
        let result = self.send(time, || self.s3.put(&key, contents.clone().into())).await;
        result.map(drop).map_err(|it| self.error("write", name, it))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn command_outlasts_throttling_once_the_server_has_responded() {
        let settings =
            b"endpoint = 'http://127.0.0.1'\naccess_key_id = 'a'\nsecret_access_key = 'b'";
        for (is_patient, has_responded, outage_s, succeeds) in [
            (true, true, 29, true),
            (true, true, 35, false),
            (true, false, 4, false),
            (false, true, 4, false),
        ] {
            let mut config = Config::parse(settings).unwrap();
            config.is_patient = is_patient;
            let (client, started) =
                (Client::new("b", "", &config, &|_| None).unwrap(), Instant::now());
            client.server.has_responded.store(has_responded, Relaxed);
            let request = || async {
                let source = Box::new(Failure::from_response(503, "<Code>SlowDown</Code>"));
                match started.elapsed().as_secs() < outage_s {
                    true => Err(object_store::Error::Generic { store: "S3", source }),
                    false => Ok(()),
                }
            };
            assert_eq!(client.send(Duration::ZERO, request).await.is_ok(), succeeds, "{outage_s}");
        }
    }
}
