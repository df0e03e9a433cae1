//! Interprets the head of a request: its operation, its keyspace and its caller.
//!
//! Without access keys, three checks keep web pages out. A page can set `X-Amz-Target` and the
//! content type only after a preflight request, which is refused. After DNS rebinding it needs no
//! preflight, but its POST still has an `Origin` header.

use super::signature::{Authorization, Signature, header};
use crate::api::Operation;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::host::Right;
use http::Method;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName, ORIGIN};
use http::request::Parts;
use std::borrow::Cow;
use std::sync::Arc;
use treering_replication::cluster::NAME_BYTES_MAX;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const DEFAULT_KEYSPACE: &str = "dynamodb";
const DEFAULT_REGION: &str = "us-east-1";
const REGION_BYTES_MAX: usize = 64;
static TARGET: HeaderName = HeaderName::from_static("x-amz-target");
static INVOCATION_ID: HeaderName = HeaderName::from_static("amz-sdk-invocation-id");
/// The name that the SDKs for PHP and Android use instead.
static OTHER_INVOCATION_ID: HeaderName = HeaderName::from_static("aws-sdk-invocation-id");

/// The access keys of a node.
pub trait Keys: Sync {
    /// Returns the key `id`, with its right in `keyspace`.
    fn find(&self, id: &str, keyspace: &str) -> Option<AccessKey>;
}

/// The secret and the right of an access key. It has no `Debug`, so that it cannot reach a log.
pub struct AccessKey {
    secret: Arc<str>,
    right: Option<Right>,
}

impl AccessKey {
    /// `right` is `None` if the key may not use the keyspace.
    pub fn new(secret: Arc<str>, right: Option<Right>) -> AccessKey {
        AccessKey { secret, right }
    }
}

/// A request whose head is accepted.
pub struct Call<'a> {
    head: &'a Parts,
    /// `None` is DescribeEndpoints, whose result depends only on the head.
    pub(super) operation: Option<Operation>,
    pub(super) keyspace: Cow<'static, str>,
    authorization: Authorization<'a>,
    /// `None` if the node has no authentication.
    signed: Option<(Signature<'a>, AccessKey)>,
}

impl<'a> Call<'a> {
    pub(crate) fn parse(head: &'a Parts, keys: Option<&dyn Keys>, now_ms: u64) -> Result<Call<'a>> {
        if keys.is_none() && head.headers.contains_key(ORIGIN) {
            let message = "Web pages cannot use this node, because it has no access keys";
            return Err(Error::new(ErrorKind::AccessDenied, message));
        }
        let (operation, keyspace) = (operation_of(head)?, keyspace_of(head.uri.path())?);
        if header(head, CONTENT_ENCODING).is_some_and(is_compressed) {
            let message = "Compressed requests are not supported; send no Content-Encoding";
            return Err(Error::new(ErrorKind::Serialization, message));
        }
        let authorization = Authorization::of(head);
        let mut signed = None;
        if let Some(keys) = keys {
            let signature = authorization.check(head, now_ms)?;
            let key = keys.find(authorization.key_id(), &keyspace).ok_or_else(|| {
                let message = "The security token included in the request is invalid.";
                Error::new(ErrorKind::UnrecognizedClient, message)
            })?;
            signed = Some((signature, key));
        }
        Ok(Call { head, operation, keyspace, authorization, signed })
    }

    /// Returns the name of the operation.
    pub fn name(&self) -> &'static str {
        self.operation.map_or("DescribeEndpoints", |it| it.name())
    }

    /// Returns whether the operation can change anything.
    pub fn may_write(&self) -> bool {
        self.operation.is_some_and(|it| it.may_write())
    }

    /// Verifies the signature, and returns the caller's right in the keyspace.
    pub(crate) fn verify(&self, body: &[u8]) -> Result<Right> {
        let Some((signature, key)) = &self.signed else { return Ok(Right::Admin) };
        signature.verify(self.head, body, &key.secret)?;
        key.right.ok_or_else(|| {
            let message = format!(
                "The access key may not use the keyspace {}; add it to the key's keyspaces in the \
                 token file",
                self.keyspace
            );
            Error::new(ErrorKind::AccessDenied, message)
        })
    }

    pub(super) fn region(&self) -> &'a str {
        let region = self.authorization.region();
        region.filter(|it| is_name(it, REGION_BYTES_MAX)).unwrap_or(DEFAULT_REGION)
    }

    /// Returns an id that all of an SDK's attempts of one write share.
    pub(super) fn retry_id(&self, body: &[u8]) -> Option<u64> {
        let invocation =
            header(self.head, &INVOCATION_ID).or_else(|| header(self.head, &OTHER_INVOCATION_ID));
        let invocation = invocation.filter(|it| self.may_write() && !it.is_empty())?;
        let parts = [invocation, self.authorization.key_id(), self.name()].map(str::as_bytes);
        Some(parts.into_iter().chain([body]).fold(0, |seed, part| xxh3_64_with_seed(part, seed)))
    }

    /// Returns the address that the client has used, which is the only one known to work for it.
    pub(super) fn describe_endpoints(&self) -> Result<Vec<u8>> {
        // Some SDKs would drop the path from a discovered address, and use the default keyspace.
        let host = header(self.head, "host").filter(|_| self.keyspace == DEFAULT_KEYSPACE);
        let host = host.ok_or_else(|| {
            unknown("DescribeEndpoints requires a Host header, and an endpoint without a path")
        })?;
        let address = serde_json::Value::from(host);
        Ok(format!(r#"{{"Endpoints":[{{"Address":{address},"CachePeriodInMinutes":1440}}]}}"#)
            .into())
    }
}

fn unknown(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::UnknownOperation, message)
}

fn operation_of(head: &Parts) -> Result<Option<Operation>> {
    let media_type = header(head, CONTENT_TYPE).and_then(|it| it.split(';').next());
    let is_type = |name| media_type.is_some_and(|it| it.trim().eq_ignore_ascii_case(name));
    let is_json = is_type("application/x-amz-json-1.0") || is_type("application/json");
    match header(head, &TARGET).filter(|_| head.method == Method::POST && is_json) {
        Some("DynamoDB_20120810.DescribeEndpoints") => Ok(None),
        Some(target) => Operation::parse(target).map(Some),
        None => Err(unknown(
            "A request must be a POST with the header X-Amz-Target and the content type \
             application/x-amz-json-1.0",
        )),
    }
}

/// Some clients send other encodings, such as `amz-1.0`, with a plain body.
fn is_compressed(encodings: &str) -> bool {
    let encodings = encodings.to_ascii_lowercase();
    encodings.contains("gzip") || encodings.contains("deflate")
}

fn keyspace_of(path: &str) -> Result<Cow<'static, str>> {
    let bytes_max = NAME_BYTES_MAX - DEFAULT_KEYSPACE.len() - 1;
    match path.trim_matches('/') {
        "" => Ok(DEFAULT_KEYSPACE.into()),
        name if is_name(name, bytes_max) => Ok(format!("{DEFAULT_KEYSPACE}-{name}").into()),
        _ => Err(unknown(format!(
            "The path of the endpoint must be empty, or a name of up to {bytes_max} letters, \
             digits, '_' and '-'"
        ))),
    }
}

fn is_name(text: &str, bytes_max: usize) -> bool {
    (1..=bytes_max).contains(&text.len())
        && text.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_' || it == b'-')
}
