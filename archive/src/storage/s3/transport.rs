//! Signs requests and turns error responses into [`Failure`]s, below `object_store`. Its own errors
//! do not distinguish a missing bucket from a missing key, or a concurrent put from an older one.

use super::failure::Failure;
use super::signer::Signer;
use async_trait::async_trait;
use futures_util::TryStreamExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// Exceeds the XML for 1,000 keys of the greatest length.
const XML_BYTES_MAX: usize = 8 << 20;

/// The state that all connections to a bucket share.
#[derive(Debug)]
pub(super) struct Server {
    signer: Signer,
    pub(super) has_responded: AtomicBool,
    /// Whether the last object that was written, or else any that was read, has a version ID.
    pub(super) is_versioned: AtomicBool,
}

impl Server {
    pub(super) fn new(signer: Signer) -> Server {
        Server { signer, has_responded: false.into(), is_versioned: false.into() }
    }
}

/// Connects to a bucket, or without one to the provider of a role's credentials.
#[derive(Debug)]
pub(super) struct Connector(pub(super) Option<Arc<Server>>);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // This fails only if the process already has a provider.
        #[allow(deprecated, reason = "the alternative is a second crypto library")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let connect = |options: &ClientOptions| ReqwestConnector::default().connect(options);
        // A system without any certificates is an error, but HTTP and `ca_file` need none.
        let client = connect(options)
            .or_else(|_| connect(&options.clone().with_no_system_certificates(true)))?;
        Ok(HttpClient::new(Transport { client, server: self.0.clone() }))
    }
}

#[derive(Debug)]
struct Transport {
    client: HttpClient,
    server: Option<Arc<Server>>,
}

impl Transport {
    async fn execute(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let Some(server) = &self.server else { return self.client.execute(request).await };
        let renewal_failure = server.signer.sign(&mut request).await.map_err(to_error)?;
        let is_put = request.method() == "PUT" && request.uri().query().is_none();
        let response = self.client.execute(request).await?;
        server.has_responded.store(true, Relaxed);
        let has_version = response.headers().get("x-amz-version-id").is_some_and(|it| it != "null");
        if has_version || is_put && response.status().is_success() {
            server.is_versioned.store(has_version, Relaxed);
        }
        match (renewal_failure, response.status().as_u16()) {
            (Some(failure), 400 | 401 | 403) => {
                server.signer.forget();
                Err(to_error(failure))
            }
            _ => Ok(response),
        }
    }
}

fn to_error(failure: Failure) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, failure)
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let fail = |failure| Err(to_error(failure));
        let query = request.uri().query().unwrap_or_default();
        let is_listing = query.contains("list-type=");
        let returns_xml = is_listing || request.method() == "POST";
        let response = self.execute(request).await?;
        if response.status().is_success() && !returns_xml {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let (mut chunks, mut body) = (body.bytes_stream(), Vec::new());
        while let Some(chunk) = chunks.try_next().await? {
            body.extend_from_slice(&chunk);
            if body.len() > XML_BYTES_MAX {
                return fail(Failure::Malformed);
            }
        }
        let text = String::from_utf8_lossy(&body);
        if !head.status.is_success() {
            return fail(Failure::from_response(head.status.as_u16(), &text));
        }
        // Any other document would parse as an empty listing, and a truncated page without a token
        // as the last one.
        let is_cut = || text.contains("<IsTruncated>true") && !text.contains("<NextContinuation");
        if is_listing && (!text.contains("<List") || is_cut()) {
            return fail(Failure::Malformed);
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}
