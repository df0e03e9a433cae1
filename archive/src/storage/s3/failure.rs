//! Classifies failed requests. The body of an error response may repeat the key ID, the signature
//! and the token, so only its code and its region are kept.

use crate::base::error::ErrorKind::{self, Invalid, Unavailable};
use object_store::client::{HttpError, HttpErrorKind};
use std::error::Error;
use std::fmt::{self, Display};

/// The reason why one request has failed.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// An error response. `code` and `region` may be empty.
    Rejected {
        status: u16,
        code: String,
        region: String,
    },
    /// The connection has failed, for the given reason.
    Connection(String),
    Timeout,
    Malformed,
    /// The role has not provided credentials, for the given reason.
    Credentials(String),
}

/// Returns the identifier between `start` and `end`, or else an empty string.
fn identifier(text: &str, start: &str, end: char) -> String {
    let found = text.rsplit_once(start).and_then(|it| it.1.split_once(end)).map_or("", |it| it.0);
    let is_plain = found.chars().all(|it| it.is_ascii_alphanumeric() || it == '-');
    if is_plain && found.len() <= 64 { found.into() } else { String::new() }
}

impl Failure {
    pub(super) fn from_response(status: u16, body: &str) -> Failure {
        let (code, region) = (identifier(body, "<Code>", '<'), identifier(body, "<Region>", '<'));
        Failure::Rejected { status, code, region }
    }

    /// Returns the failure for a request to the provider of a role's credentials.
    pub(super) fn of_credentials(cause: impl Into<Failure>) -> Failure {
        Failure::Credentials(match cause.into() {
            Failure::Rejected { status, code, .. } => format!("HTTP {status} {code}").trim().into(),
            Failure::Connection(cause) | Failure::Credentials(cause) => cause,
            Failure::Timeout => "the request timed out".into(),
            Failure::Malformed => "the token file or the response is invalid".into(),
        })
    }

    pub(super) fn is_missing_key(&self) -> bool {
        matches!(self, Failure::Rejected { code, .. } if code == "NoSuchKey")
    }

    /// Returns true if the condition of the request is false. Some servers respond with 304.
    pub(super) fn is_false_condition(&self) -> bool {
        matches!(self, Failure::Rejected { status: 304 | 412, .. })
    }

    /// Returns true if the same request may succeed in a moment.
    pub(super) fn is_transient(&self) -> bool {
        let Failure::Rejected { status, code, .. } = self else { return true };
        // 409 reports a concurrent request on the same key, and not that the key exists.
        matches!(status, 408 | 409 | 429 | 500 | 502..=504 | 520..)
            || matches!(&**code, "InternalError" | "SlowDown" | "RequestTimeout" | "IncompleteBody")
    }

    /// Returns the class of the error, and its cause for a message.
    pub(super) fn explain(&self, endpoint: &str) -> (ErrorKind, String) {
        let cause = match self {
            Failure::Rejected { status, code, region } => {
                let (kind, cause) = match explain_code(*status, code) {
                    Some((kind, WRONG_REGION)) if !region.is_empty() => {
                        (kind, format!("the region is wrong; the bucket is in {region}"))
                    }
                    Some((kind, cause)) => (kind, cause.into()),
                    None if self.is_transient() || *status >= 500 => {
                        (Unavailable, format!("{endpoint} has failed"))
                    }
                    None => (Invalid, format!("{endpoint} has rejected the request; {CHECK_API}")),
                };
                let code = if code.is_empty() { format!("HTTP {status}") } else { code.clone() };
                return (kind, format!("{cause} ({code})"));
            }
            Failure::Connection(cause) if cause.contains("certificate") => {
                return (Invalid, format!("{endpoint} is not trusted ({cause}); check ca_file"));
            }
            Failure::Connection(cause) => {
                format!("{endpoint} is unreachable: {cause}; {CHECK_SERVER}")
            }
            Failure::Timeout => {
                format!("{endpoint} is unreachable: the request timed out; {CHECK_SERVER}")
            }
            Failure::Malformed => {
                format!("{endpoint} has sent an invalid S3 response; {CHECK_API}")
            }
            Failure::Credentials(cause) => format!(
                "the role of the instance or pod provides no credentials ({cause}); check the \
                 role, and the access to STS or the metadata service"
            ),
        };
        (Unavailable, cause)
    }
}

const CHECK_SERVER: &str = "check the endpoint, the network and the server";
const CHECK_API: &str = "check that the endpoint has the scheme and the port of the S3 API";
const WRONG_REGION: &str = "the region is wrong; set that of the bucket";

fn explain_code(status: u16, code: &str) -> Option<(ErrorKind, &'static str)> {
    let is_full = status == 507 || code.contains("Quota") || code.contains("StorageFull");
    Some(match (status, code) {
        _ if is_full => (Unavailable, "the bucket is full or over its quota; give it more room"),
        (_, "NoSuchBucket") => (Invalid, "the bucket does not exist; check its name, or create it"),
        (_, "NoSuchUpload") => (Unavailable, "the server has ended the multipart upload"),
        (_, "InvalidAccessKeyId") => (Invalid, "access denied; check the access key ID"),
        (_, "SignatureDoesNotMatch") => (Invalid, "access denied; check the secret access key"),
        (_, "ExpiredToken" | "InvalidToken" | "InvalidTokenId") => {
            (Invalid, "access denied; renew the session token")
        }
        (_, "RequestTimeTooSkewed") => (Invalid, "the clock differs from the server's; set it"),
        (_, "InvalidObjectState") => (Invalid, "the file is in cold storage; restore it in S3"),
        (301, _)
        | (_, "AuthorizationHeaderMalformed" | "InvalidRegion")
        | (_, "IllegalLocationConstraintException") => (Invalid, WRONG_REGION),
        (401 | 403, _) | (_, "AccessDenied") => {
            (Invalid, "access denied; check the credentials and their permissions on the bucket")
        }
        (429, _) | (_, "SlowDown") => (Unavailable, "the server is throttling requests"),
        (501, _) => (Invalid, "the server lacks a feature, such as conditional puts"),
        _ => return None,
    })
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Failure {
        let chain = || std::iter::successors(Some(&error as &dyn Error), |&it| it.source());
        if let Some(failure) = chain().find_map(|it| it.downcast_ref::<Failure>()) {
            return failure.clone();
        }
        let cause = chain().last().map(ToString::to_string).unwrap_or_default();
        match chain().find_map(|it| it.downcast_ref().map(HttpError::kind)) {
            Some(HttpErrorKind::Timeout) => Failure::Timeout,
            Some(_) => {
                Failure::Connection(cause.chars().filter(|it| !it.is_control()).take(160).collect())
            }
            // A bulk delete and the end of a multipart upload report errors with status 200.
            None => match identifier(&cause, "(code: ", ')') + &identifier(&cause, "<Code>", '<') {
                code if code.is_empty() => Failure::Malformed,
                code => Failure::Rejected { status: 200, code, region: String::new() },
            },
        }
    }
}

impl Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.explain("the server").1)
    }
}

impl Error for Failure {}
