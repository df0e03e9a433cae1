use super::*;
use crate::base::error::{Error, ErrorKind, ErrorKind::*};
use crate::base::host::Right;

/// botocore computed this signature, for the body `{}`.
const SIGNED: &str = "POST /shop
host 127.0.0.1:8000
content-type application/x-amz-json-1.0
x-amz-target DynamoDB_20120810.PutItem
x-amz-date 20300101T000000Z
x-note a   b
x-note c
amz-sdk-invocation-id first
authorization AWS4-HMAC-SHA256 Credential=KEY/20300101/eu-west-1/dynamodb/aws4_request, \
SignedHeaders=content-type;host;x-amz-date;x-amz-target;x-note, \
Signature=07985b8b5a59652e9fcf791f72f95e0ab54e249a09630895d7330a053b0f3eb5";
const SIGNED_AT_MS: u64 = 1_893_456_000_000;

impl Keys for Option<Right> {
    fn find(&self, id: &str, _keyspace: &str) -> Option<AccessKey> {
        let secret = [("KEY", "secret"), ("OTHER", "other")].into_iter().find(|it| it.0 == id)?.1;
        Some(AccessKey::new(secret.into(), *self))
    }
}

/// Returns [`SIGNED`] after a replacement.
fn head(from: &str, to: &str) -> Parts {
    assert!(SIGNED.contains(from), "{from}");
    let text = SIGNED.replace(from, to);
    let mut lines = text.lines().map(|line| line.split_once(' ').unwrap());
    let (method, path) = lines.next().unwrap();
    let request = http::Request::builder().method(method).uri(path);
    lines.fold(request, |it, (name, value)| it.header(name, value)).body(()).unwrap().into_parts().0
}

fn verify(head: &Parts, body: &str, right: Option<Right>) -> Result<Right, ErrorKind> {
    let call = Call::parse(head, Some(&right), SIGNED_AT_MS);
    call.and_then(|call| call.verify(body.as_bytes())).map_err(|error| error.kind)
}

#[test]
fn signature_covers_the_request_but_not_its_formatting() {
    let right = Some(Right::Write);
    for (from, to) in [("", ""), (", ", ","), ("a   b", "a b"), ("first", "second")] {
        assert_eq!(verify(&head(from, to), "{}", right), Ok(Right::Write), "{to}");
    }
    for (from, to) in [
        ("/shop", "/"),
        ("/shop", "/shop?a=b"),
        ("8000", "8001"),
        ("PutItem", "DeleteItem"),
        ("x-amz-target D", "x-amz-target DynamoDB_20120810.Scan\nx-amz-target D"),
        ("000Z", "001Z"),
        ("x-note c", "x-note d"),
        ("KEY", "OTHER"),
        ("eu-west", "eu-east"),
    ] {
        assert_eq!(verify(&head(from, to), "{}", right), Err(InvalidSignature), "{to}");
    }
    assert_eq!(verify(&head("", ""), "{ }", None), Err(InvalidSignature));
    assert_eq!(verify(&head("", ""), "{}", None), Err(AccessDenied));
}

#[test]
fn bad_heads_are_refused_without_the_body() {
    for (from, to, kind) in [
        ("authorization", "other", MissingAuthenticationToken),
        ("AWS4-HMAC-SHA256", "Bearer", MissingAuthenticationToken),
        ("SHA256", "SHA1", IncompleteSignature),
        ("Credential", "Other", IncompleteSignature),
        (";host", "", IncompleteSignature),
        (";x-amz-target", "", IncompleteSignature),
        (";x-note", ";x-note;x-note", IncompleteSignature),
        ("=content", "=X-note;content", IncompleteSignature),
        ("0101T", "1301T", IncompleteSignature),
        ("KEY/2030", "KEY/2029", InvalidSignature),
        ("/dynamodb/", "/s3/", InvalidSignature),
        ("eu-west", "eu/west", InvalidSignature),
        ("Signature=", "Signature=0", InvalidSignature),
        ("KEY", "ABSENT", UnrecognizedClient),
        ("x-note c", "content-encoding GZIP", Serialization),
        ("POST", "OPTIONS", UnknownOperation),
        ("application/x-amz-json-1.0", "text/plain", UnknownOperation),
        ("/shop", "/shop/..", UnknownOperation),
        ("shop", &"s".repeat(120), UnknownOperation),
    ] {
        let error = Call::parse(&head(from, to), Some(&Some(Right::Admin)), SIGNED_AT_MS).err();
        assert_eq!(error.map(|it| it.kind), Some(kind), "{from} -> {to}");
    }
}

#[test]
fn signature_is_valid_for_15_minutes_in_both_directions() {
    let head = head("", "");
    let error_after = |seconds: i64| {
        let now_ms = SIGNED_AT_MS.wrapping_add_signed(1000 * seconds);
        Call::parse(&head, Some(&Some(Right::Read)), now_ms).err().map(|it| it.message)
    };
    assert_eq!([-900, 900].map(error_after), [None, None]);
    let expired = "Signature expired: 20300101T000000Z is now earlier than 20300101T000001Z \
        (20300101T001501Z - 15 min.)";
    assert_eq!(error_after(901).unwrap(), expired);
    assert!(error_after(-901).unwrap().starts_with("Signature not yet current"));
}

#[test]
fn only_the_attempts_of_one_write_share_an_id() {
    let id = |from, to, body: &[u8]| Call::parse(&head(from, to), None, 0).unwrap().retry_id(body);
    let first = id("", "", b"{}").unwrap();
    assert_eq!(id("20300101", "20300102", b"{}"), Some(first));
    assert_eq!(id("amz-sdk", "aws-sdk", b"{}"), Some(first));
    assert_ne!(id("", "", b"{ }").unwrap(), first);
    for (from, to) in [("first", "second"), ("KEY", "OTHER"), ("PutItem", "DeleteItem")] {
        assert_ne!(id(from, to, b"{}").unwrap(), first);
    }
    for (from, to) in [("PutItem", "GetItem"), ("amz-sdk", "other"), ("first", "")] {
        assert_eq!(id(from, to, b"{}"), None);
    }
}

#[test]
fn head_selects_the_keyspace_and_the_region() {
    for (from, to, expected) in [
        ("/shop", "/", ("dynamodb", "eu-west-1")),
        ("/shop", "/shop/", ("dynamodb-shop", "eu-west-1")),
        ("eu-west", "eu:\"", ("dynamodb-shop", "us-east-1")),
    ] {
        let head = head(from, to);
        let call = Call::parse(&head, None, 0).unwrap();
        assert_eq!((&*call.keyspace, call.region()), expected);
    }
}

#[test]
fn errors_have_the_format_of_dynamodb() {
    let error = Error::new(TransactionCanceled, "\"").with_member("CancellationReasons", b"[]");
    let response = Reply::failure(error).into_response(1);
    let expected = serde_json::json!({
        "__type": "com.amazonaws.dynamodb.v20120810#TransactionCanceledException",
        "Message": "\"",
        "CancellationReasons": [],
    });
    assert_eq!(serde_json::from_slice(response.body()).ok(), Some(expected));
    for (kind, status) in [(Throttling, 400), (Internal, 500), (Unavailable, 503)] {
        assert_eq!(Reply::failure(Error::new(kind, "")).into_response(1).status(), status);
    }
    let response = Reply::success(b"123456789".into()).into_response(1);
    assert_eq!(response.headers()["x-amz-crc32"], 0xcbf4_3926_u32.to_string());
}

#[test]
fn failed_authentication_is_not_allowed_and_a_failed_condition_is_a_result() {
    let class = |kind| Reply::failure(Error::new(kind, "")).error_class();
    for kind in
        [MissingAuthenticationToken, IncompleteSignature, InvalidSignature, UnrecognizedClient]
    {
        assert_eq!(class(kind), Some(super::ErrorClass::NotAllowed), "{kind:?}");
    }
    assert_eq!([ConditionalCheckFailed, DuplicateItem].map(class), [None, None]);
}
