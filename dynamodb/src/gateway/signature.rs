//! Verifies AWS Signature Version 4 in the `Authorization` header.

use crate::base::error::{Error, ErrorKind, Result};
use chrono::{DateTime, NaiveDate, NaiveDateTime};
use http::header::{AUTHORIZATION, AsHeaderName};
use http::request::Parts;
use ring::{digest, hmac};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// How far the time of a signature may be from the cluster time.
const WINDOW_S: i64 = 15 * 60;

/// Returns the first header `name`, if it is ASCII.
pub(super) fn header(head: &Parts, name: impl AsHeaderName) -> Option<&str> {
    let bytes = head.headers.get(name)?.as_bytes();
    str::from_utf8(bytes).ok().filter(|it| it.is_ascii())
}

/// The unchecked parameters of the `Authorization` header. Missing ones are empty.
#[derive(Default)]
pub(super) struct Authorization<'a> {
    algorithm: &'a str,
    /// `KEY_ID/DATE/REGION/dynamodb/aws4_request`
    credential: &'a str,
    signed_headers: &'a str,
    signature: &'a str,
}

/// A signature that is well-formed and current.
pub(super) struct Signature<'a> {
    time: &'a str,
    scope: &'a str,
    signed_headers: &'a str,
    tag: [u8; 32],
}

impl<'a> Authorization<'a> {
    pub(super) fn of(head: &'a Parts) -> Authorization<'a> {
        let text = header(head, AUTHORIZATION).unwrap_or_default();
        let ends = memchr::memchr2_iter(b',', b' ', text.as_bytes()).chain([text.len()]);
        let mut start = 0;
        let mut words = ends.map(|end| &text[std::mem::replace(&mut start, end + 1)..end]);
        let algorithm = words.next().unwrap_or_default();
        let mut parsed = Authorization { algorithm, ..Authorization::default() };
        for word in words {
            if let Some(value) = word.strip_prefix("Credential=") {
                parsed.credential = value;
            } else if let Some(value) = word.strip_prefix("SignedHeaders=") {
                parsed.signed_headers = value;
            } else if let Some(value) = word.strip_prefix("Signature=") {
                parsed.signature = value;
            }
        }
        parsed
    }

    pub(super) fn key_id(&self) -> &'a str {
        self.credential.split('/').next().unwrap_or_default()
    }

    pub(super) fn region(&self) -> Option<&'a str> {
        self.credential.split('/').nth(2)
    }

    /// Checks everything that needs neither the secret nor the body.
    pub(super) fn check(&self, head: &'a Parts, now_ms: u64) -> Result<Signature<'a>> {
        let Authorization { algorithm, credential, signed_headers, signature } = *self;
        if !algorithm.starts_with("AWS4-") {
            let message = "Request is missing Authentication Token";
            return Err(Error::new(ErrorKind::MissingAuthenticationToken, message));
        }
        let parameters = [
            ("Credential", credential),
            ("Signature", signature),
            ("SignedHeaders", signed_headers),
        ];
        if let Some((name, _)) = parameters.iter().find(|it| it.1.is_empty()) {
            return Err(incomplete(format!("Authorization header requires '{name}' parameter.")));
        }
        if algorithm != ALGORITHM {
            return Err(incomplete(format!("The algorithm must be {ALGORITHM}.")));
        }
        let time = header(head, "x-amz-date").unwrap_or_default();
        check_time(time, (now_ms / 1000) as i64)?;
        let (_, scope) = credential.split_once('/').unwrap_or_default();
        let prefix = scope.strip_suffix("/dynamodb/aws4_request").and_then(|it| it.split_once('/'));
        if !prefix
            .is_some_and(|(date, region)| time.get(..8) == Some(date) && !region.contains('/'))
        {
            return Err(invalid(
                "Credential should be scoped to DATE/REGION/dynamodb/aws4_request, with the date \
                 of X-Amz-Date.",
            ));
        }
        let names = || signed_headers.split(';');
        // A name that could be repeated, in any case, would multiply the text to hash.
        let is_canonical = names().is_sorted_by(|one, next| one < next)
            && !signed_headers.bytes().any(|it| it.is_ascii_uppercase());
        if !is_canonical || names().filter(|it| ["host", "x-amz-target"].contains(it)).count() < 2 {
            return Err(incomplete(
                "SignedHeaders must be sorted and in lower case, and include 'host' and \
                 'x-amz-target'.",
            ));
        }
        let mut tag = [0; 32];
        hex::decode_to_slice(signature, &mut tag).map_err(|_| mismatch())?;
        Ok(Signature { time, scope, signed_headers, tag })
    }
}

impl Signature<'_> {
    /// Compares the signature with that of the request, in constant time.
    pub(super) fn verify(&self, head: &Parts, body: &[u8], secret: &str) -> Result<()> {
        let new_key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let mut key = new_key(&[b"AWS4", secret.as_bytes()].concat());
        for part in self.scope.split('/') {
            key = new_key(hmac::sign(&key, part.as_bytes()).as_ref());
        }
        let request = hex_sha256(&self.canonical_request(head, body));
        let text = [ALGORITHM, self.time, self.scope, &request].join("\n");
        hmac::verify(&key, text.as_bytes(), &self.tag).map_err(|_| mismatch())
    }

    fn canonical_request(&self, head: &Parts, body: &[u8]) -> Vec<u8> {
        let mut text = Vec::with_capacity(512);
        // No accepted path needs escaping, and the API has no query parameters.
        for line in [head.method.as_str(), head.uri.path(), head.uri.query().unwrap_or_default()] {
            text.extend(line.as_bytes());
            text.push(b'\n');
        }
        for name in self.signed_headers.split(';') {
            text.extend(name.as_bytes());
            for (index, value) in head.headers.get_all(name).iter().enumerate() {
                text.push(if index == 0 { b':' } else { b',' });
                let words = value.as_bytes().split(u8::is_ascii_whitespace);
                for (index, word) in words.filter(|it| !it.is_empty()).enumerate() {
                    text.extend((index > 0).then_some(b' '));
                    text.extend(word);
                }
            }
            text.push(b'\n');
        }
        for line in [self.signed_headers, &hex_sha256(body)] {
            text.push(b'\n');
            text.extend(line.as_bytes());
        }
        text
    }
}

/// Parses [`TIME_FORMAT`]. chrono's parser is built without optimization, and accepts blanks.
fn parse_time(text: &str) -> Option<NaiveDateTime> {
    let (date, time) = text.strip_suffix('Z')?.split_once('T')?;
    let fields = |digits: &str, length| {
        let number: u32 = digits.parse().ok().filter(|_| digits.len() == length)?;
        Some([number / 10_000, number / 100 % 100, number % 100])
    };
    let ([year, month, day], [hour, minute, second]) = (fields(date, 8)?, fields(time, 6)?);
    NaiveDate::from_ymd_opt(year as i32, month, day)?.and_hms_opt(hour, minute, second)
}

/// SDKs parse these messages to correct their clock.
fn check_time(time: &str, now_s: i64) -> Result<()> {
    let parsed = parse_time(time).ok_or_else(|| {
        incomplete("The request requires an 'X-Amz-Date' header, such as 20300102T150405Z.")
    })?;
    let (problem, relation, sign, limit_s) = match parsed.and_utc().timestamp() - now_s {
        ahead_s if ahead_s.abs() <= WINDOW_S => return Ok(()),
        ..0 => ("expired", "now earlier", '-', now_s - WINDOW_S),
        _ => ("not yet current", "still later", '+', now_s + WINDOW_S),
    };
    let [limit, now] = [limit_s, now_s]
        .map(|it| DateTime::from_timestamp(it, 0).unwrap_or_default().format(TIME_FORMAT));
    Err(invalid(format!(
        "Signature {problem}: {time} is {relation} than {limit} ({now} {sign} 15 min.)"
    )))
}

fn hex_sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

fn incomplete(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::IncompleteSignature, message)
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidSignature, message)
}

fn mismatch() -> Error {
    invalid(
        "The request signature we calculated does not match the signature you provided. Check \
         your AWS Secret Access Key and signing method.",
    )
}
