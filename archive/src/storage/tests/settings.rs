//! Locations, and the settings for S3.

use super::servers::{KEYS, Mock, rejection, response};
use super::support::assert_fails;
use crate::base::error::ErrorKind::{Invalid, Unavailable};
use crate::base::time::format_time;
use crate::storage::s3::Config;
use crate::storage::{Bucket, Location, Opener, Store};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

#[test]
fn locations_have_a_canonical_form() {
    for (text, canonical) in [
        ("s3://bucket/", "s3://bucket"),
        ("S3://my.bucket/a b/%2e/", "s3://my.bucket/a b/%2e"),
        ("/mnt//a/./b/", "/mnt/a/b"),
        ("../a@b?", "../a@b?"),
        ("./s3:a", "./s3:a"),
        ("12:00", "12:00"),
    ] {
        let location: Location = text.parse().unwrap();
        assert_eq!(location.to_string(), canonical);
        assert_eq!(location.directory().is_none(), canonical.starts_with("s3:"));
        assert_eq!(canonical.parse(), Ok(location));
    }
}

#[test]
fn bad_locations_are_explained_and_not_quoted() {
    for (text, cause) in [
        ("", "is empty"),
        ("https://id:SECRET@host/a", "scheme"),
        ("s3:/bucket", "`//`"),
        ("s3://", "no bucket"),
        ("s3:///a", "no bucket"),
        ("s3://../a", "bucket name"),
        ("s3://id:SECRET/a", "bucket name"),
        ("s3://id:SECRET/x@bucket", "user information"),
        ("s3://bucket/a?key=SECRET", "query"),
        ("s3://bucket/a/../b", "`..`"),
        ("s3://bucket//a", "empty segment"),
        ("/mnt/../a", "`..`"),
        ("/mnt/\u{9b}", "control"),
        (&format!("s3://bucket/{}", "a".repeat(513)), "512 bytes"),
        (&"a".repeat(4097), "4096 bytes"),
    ] {
        assert_fails(text.parse::<Location>(), Invalid, cause);
    }
}

#[test]
fn bad_settings_are_explained_and_not_quoted() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("s3.toml");
    let location: Location = "s3://bucket".parse().unwrap();
    assert_fails(location.open(Some(&path)), Invalid, "s3.toml: No such file");
    for (line, cause) in [
        ("SECRET = 1", "line 3 has an unknown key"),
        ("session_token = SECRET", "line 3 is not TOML"),
        ("region\u{a0}= 'x'", "line 3 has a non-breaking space"),
        ("access_key_id = 'SECRET'", "line 3 repeats a key"),
        ("virtual_hosted = 'SECRET'", "line 3 requires true or false"),
        ("session_token = \"SECRET\\n\"", "invalid character"),
        ("region = 'SECRET/'", "region is invalid"),
        ("endpoint = 'localhost:9000'", "endpoint is invalid"),
        ("endpoint = 'http://id:SECRET@localhost'", "endpoint is invalid"),
        ("endpoint = 'http://localhost:SECRET'", "endpoint is invalid"),
        ("endpoint = 'http://127.0.0.256'", "endpoint is invalid"),
        ("endpoint = 'http://127.0.0.1'\nvirtual_hosted = true", "DNS name"),
        ("instance_credentials = true", "remove one"),
        ("ca_file = 'SECRET'", "cannot read the ca_file"),
        ("ca_file = 's3.toml'", "no PEM certificate"),
        (&"#".repeat(64 << 10), "larger than 64 KiB"),
    ] {
        std::fs::write(&path, format!("{KEYS}\n{line}")).unwrap();
        assert_fails(location.open(Some(&path)), Invalid, cause);
    }
}

#[tokio::test]
async fn errors_name_the_source_of_the_settings() {
    let (mock, file) = (Mock::start().await, tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, format!("{KEYS}\nendpoint = 'http://{}'", mock.address)).unwrap();
    let store = "s3://bucket".parse::<Location>().unwrap().open(Some(file.path())).unwrap();
    mock.script([rejection(403, "SignatureDoesNotMatch"), rejection(403, "QuotaExceeded")]);
    let origin = format!("the S3 settings are from {}", file.path().display());
    assert_fails(store.get("file", 0).await, Invalid, &origin);
    assert!(!store.get("file", 0).await.unwrap_err().message.contains(&origin));

    let result = Bucket::open("b", "", &Config::from_environment(&|_| None), &|_| None);
    assert_fails(result, Invalid, "AWS_* environment variables, with the default endpoint");
}

#[test]
fn endpoint_follows_the_region_and_the_style() {
    for (text, endpoint) in [
        ("region = 'eu-west-1'", "https://s3.eu-west-1.amazonaws.com"),
        ("virtual_hosted = true", "https://b.s3.us-east-1.amazonaws.com"),
        ("virtual_hosted = true\nendpoint = 'https://s3.test/'", "https://b.s3.test"),
        ("endpoint = 'http://[::1]:9000'", "http://[::1]:9000"),
    ] {
        assert_eq!(Config::parse(text.as_bytes()).unwrap().endpoint("b").unwrap(), endpoint);
    }
}

#[tokio::test]
async fn variables_sign_the_requests() {
    let mut mock = Mock::start().await;
    let config = Config::from_environment(&|name| match name {
        "AWS_ENDPOINT_URL_S3" => Some(format!("http://{}", mock.address)),
        _ => Some(name.into()),
    });
    mock.script([response(200, "")]);
    Bucket::open("b", "", &config, &|_| None).unwrap().get("file", 0).await.unwrap();
    let head = &mock.assert_requests(&["GET /b/file "])[0];
    for part in ["=AWS_ACCESS_KEY_ID/", "/AWS_REGION/s3/", "token: AWS_SESSION_TOKEN"] {
        assert!(head.contains(part), "{head}");
    }
}

/// Opening sends no request, so even a regression contacts no metadata service.
#[test]
fn instance_credentials_are_used_only_on_request() {
    let open = |settings: &str, variables: &[&str]| {
        let config = Config::parse(settings.as_bytes()).unwrap();
        Bucket::open("b", "", &config, &|name| variables.contains(&name).then(|| "true".into()))
    };
    let (role, disabled) = ("instance_credentials = true", "AWS_EC2_METADATA_DISABLED");
    for variables in [
        &[][..],
        &[disabled, "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
        &[disabled, "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    ] {
        assert_fails(open("", variables), Invalid, "no S3 credentials");
        assert_fails(open("access_key_id = 'SECRET'", variables), Invalid, "no S3 credentials");
        assert!(open(role, variables).is_ok());
    }
    assert_fails(open(role, &[disabled]), Invalid, disabled);
}

#[test]
fn node_keeps_its_client_until_the_settings_change() {
    let (opener, file) = (Opener::default(), tempfile::NamedTempFile::new().unwrap());
    let open = |url: &str, port: u16| {
        std::fs::write(&file, format!("{KEYS}\nendpoint = 'http://127.0.0.1:{port}'")).unwrap();
        opener.open(&url.parse().unwrap(), Some(file.path())).unwrap()
    };
    let stores = [open("s3://a", 1), open("s3://a", 1), open("s3://a", 2), open("s3://b", 2)];
    let is_kept = stores.windows(2).map(|it| Arc::ptr_eq(&it[0], &it[1]));
    assert_eq!(Vec::from_iter(is_kept), [true, false, false]);
}

#[tokio::test]
async fn credentials_of_a_role_outlast_an_outage_of_their_provider() {
    let (mut s3, provider) = (Mock::start().await, Mock::start().await);
    let token = tempfile::NamedTempFile::new().unwrap();
    let settings = format!("endpoint = 'http://{}'\ninstance_credentials = true", s3.address);
    let variable = |name: &str| match name {
        "AWS_CONTAINER_CREDENTIALS_FULL_URI" => Some(format!("http://{}/role", provider.address)),
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE" => Some(token.path().display().to_string()),
        "AWS_EC2_METADATA_DISABLED" => Some("true".into()),
        _ => None,
    };
    let config = Config::parse(settings.as_bytes()).unwrap();
    let bucket = Bucket::open("b", "", &config, &variable).unwrap();
    // They are due for renewal at once.
    let expiry = format_time(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
    let keys = r#""AccessKeyId":"role-id","SecretAccessKey":"SECRET","Token":"SECRET""#;
    provider.script([response(200, &format!(r#"{{{keys},"Expiration":"{expiry}"}}"#))]);
    provider.script(vec![rejection(503, "ServiceUnavailable"); 7]);
    s3.script([response(200, ""), response(200, ""), rejection(400, "ExpiredToken")]);
    for _ in 0..2 {
        bucket.get("file", 0).await.unwrap();
    }
    let cause = "provides no credentials (HTTP 503 ServiceUnavailable)";
    assert_fails(bucket.get("file", 0).await, Unavailable, cause);
    s3.assert_requests(&["Credential=role-id/"; 3]);
}
