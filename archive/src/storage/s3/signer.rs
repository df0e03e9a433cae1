//! Adds the checksum and the signature to a request. `object_store` cannot send `Content-MD5`,
//! which Object Lock requires unless there is a checksum that many other servers reject.

use super::failure::Failure;
use base64::prelude::{BASE64_STANDARD, Engine};
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::aws::{AwsAuthorizer, AwsCredential, AwsCredentialProvider};
use object_store::client::HttpRequest;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Both are shorter than the timeout of the request, so that an error names the right server.
const FETCH_TIMEOUT: Duration = Duration::from_secs(4);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Signer {
    provider: AwsCredentialProvider,
    region: String,
    /// The provider renews a role's credentials 5 minutes early, so they outlast a brief outage.
    last: Mutex<Option<Arc<AwsCredential>>>,
}

impl Signer {
    pub(super) fn new(provider: AwsCredentialProvider, region: &str) -> Signer {
        Signer { provider, region: region.into(), last: Mutex::default() }
    }

    /// Signs `request`. Returns the failure of a renewal, if it has used earlier credentials.
    pub(super) async fn sign(&self, request: &mut HttpRequest) -> Result<Option<Failure>, Failure> {
        let (credential, renewal_failure) = self.credential().await?;
        let (mut md5, mut sha256) = (Md5::new(), Context::new(&SHA256));
        let mut body = request.body().clone();
        while let Some(Ok(frame)) = body.frame().await {
            let data = frame.into_data().unwrap_or_default();
            md5.update(&data);
            sha256.update(&data);
        }
        if request.method() == "PUT" {
            let checksum = BASE64_STANDARD.encode(md5.finalize()).parse();
            request.headers_mut().insert("content-md5", checksum.expect("Base64 is ASCII"));
        }
        let authorizer = AwsAuthorizer::new(&credential, "s3", &self.region);
        let signed = authorizer.try_authorize(request, Some(sha256.finish().as_ref()));
        signed.map(|()| renewal_failure).map_err(Failure::of_credentials)
    }

    /// Stops using the earlier credentials, which the server has rejected.
    pub(super) fn forget(&self) {
        *self.last.lock() = None;
    }

    async fn credential(&self) -> Result<(Arc<AwsCredential>, Option<Failure>), Failure> {
        let last = self.last.lock().clone();
        let limit = if last.is_some() { RENEWAL_TIMEOUT } else { FETCH_TIMEOUT };
        let failure = match timeout(limit, self.provider.get_credential()).await {
            Ok(Ok(credential)) => return Ok((self.last.lock().insert(credential).clone(), None)),
            Ok(Err(error)) => Failure::of_credentials(error),
            Err(_) => Failure::of_credentials(Failure::Timeout),
        };
        match last {
            Some(credential) => Ok((credential, Some(failure))),
            None => Err(failure),
        }
    }
}
