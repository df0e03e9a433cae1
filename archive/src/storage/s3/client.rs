//! Sends requests with timeouts and retries.

use super::config::{Config, Environment};
use super::failure::Failure;
use super::transport::Connector;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::random_id;
use crate::storage::name;
use bytes::Bytes;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStoreExt, RetryConfig};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The time for a response, in addition to that of the transfer. A request that exceeds it may have
/// used a dead connection, so it gets one more attempt, with twice the time.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
const RETRY_COUNT: u32 = 5;
/// The delay doubles with each retry. With jitter, the delays add up to between 1.5 and 3.1 s.
const FIRST_DELAY_MS: u64 = 50;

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
            .with_http_connector(Connector)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        // The other settings have been checked.
        let s3 = builder.build().map_err(|_| {
            let remedy = "check ca_file and the system's certificates";
            ErrorKind::Invalid.with_message(format!("cannot set up TLS for S3; {remedy}"))
        })?;
        let url = format!("s3://{}", name::join(bucket, prefix));
        Ok(Client { s3, prefix: prefix.into(), url, endpoint, origin: config.origin() })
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
        let (mut retry_count, mut timeout_count) = (0, 0);
        loop {
            let attempt = async {
                // The request finds them cached, so its failures are those of the bucket.
                self.s3.credentials().get_credential().await.map_err(|_| Failure::Credentials)?;
                request().await.map_err(Failure::from)
            };
            let limit = RESPONSE_TIMEOUT * (1 + timeout_count) + extra_time;
            let failure = match timeout(limit, attempt).await.unwrap_or(Err(Failure::Timeout)) {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            timeout_count += u32::from(matches!(failure, Failure::Timeout));
            if !failure.is_transient() || retry_count == RETRY_COUNT || timeout_count == 2 {
                return Err(failure);
            }
            let delay_ms = FIRST_DELAY_MS << retry_count;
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
