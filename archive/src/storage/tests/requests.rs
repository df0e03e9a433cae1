//! Retries, timeouts and errors, against a scripted server.

use super::servers::{KEYS, Mock, open, rejection, response};
use super::support::{assert_fails, list};
use crate::base::error::ErrorKind::{Invalid, Missing, Unavailable};
use crate::storage::Store;
use std::io::Write;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{self, Instant};

/// Closes the connection without a response.
const LOST: String = String::new();

#[tokio::test]
async fn conditional_put_retries_brief_failures() {
    let mut mock = Mock::start().await;
    mock.script([rejection(503, "SlowDown"), rejection(409, "ConditionalRequestConflict")]);
    mock.script([response(502, "<html>"), rejection(400, "RequestTimeout"), response(200, "")]);
    assert!(mock.bucket.create("file", "one".into()).await.unwrap());
    mock.assert_requests(&["if-none-match: *"; 5]);
}

#[tokio::test]
async fn put_with_a_lost_response_compares_the_contents() {
    let mut mock = Mock::start().await;
    for (stored, expected) in [
        (response(200, "one"), Ok(true)),
        (response(200, "two"), Ok(false)),
        (rejection(404, "NoSuchKey"), Err(Unavailable)),
    ] {
        mock.script([LOST, rejection(412, "PreconditionFailed"), stored]);
        assert_eq!(mock.bucket.create("file", "one".into()).await.map_err(|it| it.kind), expected);
        mock.assert_requests(&["PUT ", "PUT ", "GET /bucket/a/file "]);
    }
}

#[tokio::test]
async fn errors_name_their_cause() {
    let mut mock = Mock::start().await;
    for (status, code, attempt_count, kind, cause) in [
        (404, "NoSuchKey", 1, Missing, "s3://bucket/a/file is missing"),
        (404, "NoSuchBucket", 1, Invalid, "the bucket does not exist"),
        (404, "SECRET\n", 1, Invalid, "HTTP 404"),
        (403, "AccessDenied", 1, Invalid, "access denied"),
        (400, "ExpiredToken", 1, Invalid, "session token"),
        (301, "PermanentRedirect", 1, Invalid, "the region is wrong"),
        (403, "QuotaExceeded", 1, Unavailable, "quota"),
        (507, "XMinioStorageFull", 1, Unavailable, "is full"),
        (503, "SlowDown", 6, Unavailable, "throttling"),
    ] {
        mock.script(vec![rejection(status, code); attempt_count]);
        assert_fails(mock.bucket.get("file", 9).await, kind, cause);
        mock.assert_requests(&vec!["GET "; attempt_count]);
    }
    mock.script([response(400, "<Code>InvalidRegion</Code><Region>eu-west-1</Region>")]);
    assert_fails(mock.bucket.get("file", 9).await, Invalid, "the bucket is in eu-west-1");
}

#[tokio::test]
async fn refused_connection_is_unreachable() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let bucket = open(socket.local_addr().unwrap(), "bucket", "", KEYS);
    let result = list(&bucket, "").await;
    for part in ["is unreachable: Connection refused", "check the endpoint", "settings are from"] {
        assert_fails(result.clone(), Unavailable, part);
    }
}

#[tokio::test(start_paused = true)]
async fn silent_server_times_out_in_15_simulated_seconds() {
    let (mock, started) = (Mock::start().await, Instant::now());
    let (get, create, list, delete) = tokio::join!(
        mock.bucket.get("file", u64::MAX),
        mock.bucket.create("file", "x".into()),
        list(&mock.bucket, ""),
        mock.bucket.delete(vec!["file".into()]),
    );
    for result in [get.map(drop), create.map(drop), list.map(drop), delete] {
        assert_fails(result, Unavailable, "timed out");
    }
    assert!(started.elapsed().as_secs() <= 15);
}

#[tokio::test]
async fn large_upload_gets_more_time() {
    let mut mock = Mock::start().await;
    let bucket = mock.bucket.clone();
    let upload = tokio::spawn(async move { bucket.create("file", vec![0; 8 << 20].into()).await });
    mock.requests.recv().await.unwrap();
    time::pause();
    time::sleep(Duration::from_secs(90)).await;
    time::resume();
    mock.script([response(200, "")]);
    assert_eq!(upload.await.unwrap(), Ok(true));
}

#[tokio::test]
async fn download_resumes_within_the_same_version() {
    let mut mock = Mock::start().await;
    let first = response(200, "01234567").replace("1234567", "");
    let byte_at = |offset: usize| {
        let range = format!("content-range: bytes {offset}-7/8\r\netag");
        let whole = response(206, &"01234567"[offset..]).replace("etag", &range);
        whole[..whole.len() - (7 - offset)].to_owned()
    };
    mock.script([first.clone()].into_iter().chain((1..8).map(byte_at)));
    assert_eq!(mock.bucket.get("file", 8).await.unwrap(), "01234567");
    let heads = mock.assert_requests(&["GET "; 8]);
    assert!(heads[3].contains("range: bytes=3-") && heads[3].contains("if-match: v1"));
    for second in [rejection(412, "PreconditionFailed"), byte_at(1).replace("v1", "v2")] {
        mock.script([first.clone(), second]);
        assert_fails(mock.bucket.get("file", 8).await, Unavailable, "was replaced");
    }
}

#[tokio::test]
async fn listing_ends_only_with_a_valid_last_page() {
    let mut mock = Mock::start().await;
    let page = |key: &str, rest: &str| {
        let time = "<LastModified>2020-01-01T00:00:00Z</LastModified>";
        let object = format!("<Contents><Key>{key}</Key><Size>0</Size>{time}</Contents>");
        response(200, &format!("<ListBucketResult>{object}{rest}</ListBucketResult>"))
    };
    let folder = page("a/", "<NextContinuationToken>t</NextContinuationToken>");
    let cut = page("a/cut", "<IsTruncated>true</IsTruncated>");
    mock.script([folder.clone(), response(200, "<html></html>"), cut, page("a/file", "")]);
    assert_eq!(list(&mock.bucket, "").await.unwrap(), [("file".into(), 0)]);
    mock.assert_requests(&["prefix=a%2F&", "token=t&", "token=t&", "token=t&"]);
    mock.script([folder.clone(), folder]);
    assert_fails(list(&mock.bucket, "").await, Unavailable, "invalid S3 response");
}

#[tokio::test]
async fn deletes_are_batched_and_report_the_error_of_a_key() {
    let mut mock = Mock::start().await;
    let result = |entry: &str| response(200, &format!("<DeleteResult>{entry}</DeleteResult>"));
    for (key_count, request_count) in [(0, 0), (1000, 1), (1001, 2)] {
        mock.script(vec![result("<Deleted><Key>a/f</Key></Deleted>"); request_count]);
        mock.bucket.delete(vec!["f".into(); key_count]).await.unwrap();
        mock.assert_requests(&vec!["POST /bucket?delete"; request_count]);
    }
    mock.script(["InternalError", "AccessDenied"].map(|code| {
        let message = "<Message>SECRET</Message>";
        result(&format!("<Error><Key>a/f</Key><Code>{code}</Code>{message}</Error>"))
    }));
    assert_fails(mock.bucket.delete(vec!["f".into()]).await, Invalid, "access denied");
}

#[tokio::test]
async fn multipart_upload_retries_and_aborts_after_a_failure() {
    let mut mock = Mock::start().await;
    let started = response(200, "<Result><UploadId>u</UploadId></Result>");
    let (part, complete) = ("partNumber=1&", "POST /bucket/a/f?uploadId=u");
    mock.script([started.clone(), LOST, response(200, ""), rejection(200, "InternalError")]);
    mock.script([response(200, "<Result><ETag>v1</ETag></Result>")]);
    let mut writer = mock.bucket.writer(&Handle::current(), "f");
    let upload = spawn_blocking(move || {
        writer.write_all(&vec![0; 8 << 20]).unwrap();
        writer.finish().unwrap();
    });
    upload.await.unwrap();
    mock.assert_requests(&["?uploads", part, part, complete, complete]);

    mock.script([started, rejection(507, "XMinioStorageFull"), response(204, "")]);
    let mut writer = mock.bucket.writer(&Handle::current(), "f");
    let upload = spawn_blocking(move || {
        assert!(writer.write_all(&vec![0; 16 << 20]).is_err() && writer.write(b"x").is_err());
        writer.finish()
    });
    assert_fails(upload.await.unwrap(), Unavailable, "is full");
    mock.assert_requests(&["?uploads", part, "DELETE /bucket/a/f?uploadId=u"]);
}

#[tokio::test]
async fn version_id_shows_a_versioned_bucket() {
    let mock = Mock::start().await;
    for (id, is_versioned) in [("7", true), ("null", false)] {
        mock.script(
            [response(200, "").replace("etag", &format!("x-amz-version-id: {id}\r\netag"))],
        );
        assert!(mock.bucket.create("file", "one".into()).await.unwrap());
        assert_eq!(mock.bucket.is_versioned(), is_versioned);
    }
}
