//! A minimal client of the Kubernetes API, which authenticates as the pod's service account.

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, USER_AGENT};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::ServerName;
use treering_dataplane::net::{dial, tls};

/// The variable that overrides [`ACCOUNT_DIRECTORY`].
pub(super) const DIRECTORY_VARIABLE: &str = "TREERING_SERVICE_ACCOUNT_DIRECTORY";
/// The directory in which Kubernetes mounts the files `token` and `ca.crt`.
const ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// It exceeds the size limit of Kubernetes objects.
pub(super) const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The failure of an API call.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    #[error("{0}")]
    NotFound(String),
    /// The object has changed since the `resourceVersion` of the request.
    #[error("{0}")]
    Conflict(String),
    #[error(
        "permission denied: {0}; the service account needs get on the StatefulSet, update on its \
         scale subresource and get on persistentvolumeclaims, which the Helm chart grants with \
         autoscaling.enabled"
    )]
    Forbidden(String),
    #[error("{0}")]
    Other(String),
}

/// The address of the API server, and the location of the credentials.
pub(super) struct Api {
    host: ServerName<'static>,
    port: u16,
    directory: PathBuf,
}

impl Api {
    /// Finds the API server through the variables that Kubernetes sets in every container.
    pub(super) fn in_cluster(environment: impl Fn(&str) -> Option<String>) -> Result<Api, String> {
        let require = |name: &str| {
            environment(name).filter(|value| !value.is_empty()).ok_or_else(|| {
                format!("{name} is not set; the kubernetes provisioner works only inside a pod")
            })
        };
        let (host, port) =
            (require("KUBERNETES_SERVICE_HOST")?, require("KUBERNETES_SERVICE_PORT")?);
        let invalid = || format!("the Kubernetes API address {host:?}, port {port:?} is invalid");
        Ok(Api {
            host: ServerName::try_from(host.clone()).map_err(|_| invalid())?,
            port: port.parse().map_err(|_| invalid())?,
            directory: environment(DIRECTORY_VARIABLE).unwrap_or(ACCOUNT_DIRECTORY.into()).into(),
        })
    }

    /// Returns the object at `path`, as JSON.
    pub(super) async fn get(&self, path: &str) -> Result<Bytes, ApiError> {
        self.call(Method::GET, path, Bytes::new()).await
    }

    /// Replaces the object at `path`.
    pub(super) async fn put(&self, path: &str, object: &serde_json::Value) -> Result<(), ApiError> {
        self.call(Method::PUT, path, object.to_string().into()).await.map(drop)
    }

    fn authority(&self) -> String {
        match self.host.to_str() {
            host if host.contains(':') => format!("[{host}]:{}", self.port),
            host => format!("{host}:{}", self.port),
        }
    }

    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, ApiError> {
        let failed = |cause: String| {
            ApiError::Other(format!("the Kubernetes API at {}: {cause}", self.authority()))
        };
        let exchange = tokio::time::timeout(CALL_TIMEOUT, self.exchange(method, path, body)).await;
        let (status, body) = exchange
            .map_err(|_| failed(format!("no response within {} s", CALL_TIMEOUT.as_secs())))?
            .map_err(|error| failed(error.to_string()))?;
        match status {
            _ if status.is_success() => Ok(body),
            StatusCode::NOT_FOUND => Err(ApiError::NotFound(error_message(&body))),
            StatusCode::CONFLICT => Err(ApiError::Conflict(error_message(&body))),
            StatusCode::FORBIDDEN => Err(ApiError::Forbidden(error_message(&body))),
            StatusCode::UNAUTHORIZED => Err(failed(format!(
                "the token in {} was rejected; check that the service account exists",
                self.directory.display()
            ))),
            _ => Err(failed(format!("{status}: {}", error_message(&body)))),
        }
    }

    /// Sends one request on a new connection. It reads the credentials each time, because the
    /// kubelet rotates them.
    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), Box<dyn Error + Send + Sync>> {
        let token = dial::read(&self.directory.join("token")).map_err(|error| {
            format!(
                "cannot read the service account's token, which the Helm chart mounts with \
                 autoscaling.enabled: {error}"
            )
        })?;
        let mut bearer = HeaderValue::from_bytes(&[b"Bearer ", token.trim_ascii()].concat())
            .map_err(|_| "the service account's token contains invalid characters")?;
        bearer.set_sensitive(true);
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, self.authority())
            .header(AUTHORIZATION, bearer)
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, concat!("treering/", env!("CARGO_PKG_VERSION")))
            .body(Full::new(body))?;
        let connector = tls::connector(&self.directory.join("ca.crt"))?;
        let stream = TcpStream::connect(self.authority()).await?;
        let stream = connector.connect(self.host.clone(), stream).await?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let response = async move {
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?;
            Ok((head.status, body.to_bytes()))
        };
        // The connection is not spawned, so that cancelling the call closes it.
        let drive = async {
            // Its errors also fail the response.
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            response = response => response,
            never = drive => never,
        }
    }
}

/// Returns the message of a `Status` object, or the start of any other body.
fn error_message(body: &[u8]) -> String {
    let status: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let text = String::from_utf8_lossy(body);
    let message = status["message"].as_str().unwrap_or(&text);
    treering_status::text::escape_message(&format!("{message:.500}"))
}
