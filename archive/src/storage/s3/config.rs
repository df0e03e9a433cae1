//! The endpoint and the credentials. Errors quote no setting, since any may be a misplaced secret.

use crate::base::error::{Error, ErrorKind, Result};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{Certificate, ObjectStoreScheme};
use serde::Deserialize;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const S3_CONFIG_BYTES_MAX: u64 = 64 << 10;
const CA_FILE_BYTES_MAX: u64 = 4 << 20;

/// The variables with which EC2, ECS and EKS provide a role.
const ROLE_VARIABLES: [(&str, Key); 8] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", Key::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", Key::RoleArn),
    ("AWS_ROLE_SESSION_NAME", Key::RoleSessionName),
    ("AWS_ENDPOINT_URL_STS", Key::StsEndpoint),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", Key::ContainerCredentialsRelativeUri),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", Key::ContainerCredentialsFullUri),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", Key::ContainerAuthorizationTokenFile),
    ("AWS_EC2_METADATA_SERVICE_ENDPOINT", Key::MetadataEndpoint),
];

/// Returns the value of an environment variable.
pub(super) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The file of `--s3-config`. It holds secrets, so it does not implement `Debug`.
#[derive(Default, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
pub(in crate::storage) struct Config {
    endpoint: Option<String>,
    region: Option<String>,
    access_key_id: Option<String>,
    secret_access_key: Option<String>,
    session_token: Option<String>,
    ca_file: Option<PathBuf>,
    virtual_hosted: bool,
    instance_credentials: bool,
    /// The file of these settings, unless they are from the environment.
    #[serde(skip)]
    path: Option<PathBuf>,
    /// The contents of `ca_file`.
    #[serde(skip)]
    ca_pem: Option<Vec<u8>>,
    /// Whether requests outlast a longer outage.
    #[serde(skip)]
    pub(in crate::storage) is_patient: bool,
}

fn invalid(message: impl Display) -> Error {
    ErrorKind::Invalid.with_message(message)
}

fn read_file(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut contents = Vec::new();
    if File::open(path)?.take(bytes_max + 1).read_to_end(&mut contents)? as u64 > bytes_max {
        return Err(io::Error::other(format!("it is larger than {} KiB", bytes_max >> 10)));
    }
    Ok(contents)
}

fn consists_of(text: &str, punctuation: &str) -> bool {
    (1..=1024).contains(&text.len())
        && text.chars().all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
}

/// Returns true for an HTTP URL without user information or a query. `object_store` panics in the
/// first request if it cannot parse the URL.
fn is_endpoint(url: &str) -> bool {
    let rest = url.strip_prefix("https://").or(url.strip_prefix("http://"));
    rest.is_some_and(|it| consists_of(it, ".-_~:/[]") && !it.starts_with('/'))
        && url.parse().is_ok_and(|url| ObjectStoreScheme::parse(&url).is_ok())
}

impl Config {
    /// Reads a TOML file. Its `ca_file` is relative to its directory.
    pub(in crate::storage) fn read(path: &Path) -> Result<Config> {
        let contents = read_file(path, S3_CONFIG_BYTES_MAX).map_err(invalid);
        let mut config = contents.and_then(|it| Config::parse(&it)).map_err(|error| {
            error.in_context(format!("cannot read the S3 settings in {}", path.display()))
        })?;
        config.path = Some(path.into());
        if let Some(name) = &config.ca_file {
            let pem = read_file(&path.parent().unwrap_or(path).join(name), CA_FILE_BYTES_MAX);
            let origin = config.origin();
            let refuse = |cause| invalid(format!("cannot read the ca_file: {cause}; {origin}"));
            config.ca_pem = Some(pem.map_err(refuse)?);
        }
        Ok(config)
    }

    pub(in crate::storage) fn parse(contents: &[u8]) -> Result<Config> {
        let text = std::str::from_utf8(contents).map_err(|_| invalid("it is not UTF-8"))?;
        toml::from_str(text).map_err(|error| {
            let before = text.bytes().take(error.span().map_or(0, |it| it.start));
            let line = 1 + before.filter(|it| *it == b'\n').count();
            let source = text.lines().nth(line - 1).unwrap_or_default();
            let problem = match error.message() {
                it if it.starts_with("unknown field") => {
                    "has an unknown key; the keys are endpoint, region, access_key_id, \
                     secret_access_key, session_token, ca_file, virtual_hosted and \
                     instance_credentials"
                }
                it if it.starts_with("duplicate key") => "repeats a key",
                it if it.ends_with("expected a boolean") => "requires true or false",
                _ if source.contains('\r') => "ends in a carriage return without a line feed",
                _ if source.contains('\u{a0}') => "has a non-breaking space",
                _ => "is not TOML of the form key = \"value\"",
            };
            invalid(format!("line {line} {problem}"))
        })
    }

    pub(in crate::storage) fn from_environment(variable: Environment<'_>) -> Config {
        Config {
            endpoint: variable("AWS_ENDPOINT_URL_S3").or(variable("AWS_ENDPOINT_URL")),
            region: variable("AWS_REGION").or(variable("AWS_DEFAULT_REGION")),
            access_key_id: variable("AWS_ACCESS_KEY_ID"),
            secret_access_key: variable("AWS_SECRET_ACCESS_KEY"),
            session_token: variable("AWS_SESSION_TOKEN"),
            ..Config::default()
        }
    }

    /// Returns the clause of an error message that names the source of the settings.
    pub(super) fn origin(&self) -> String {
        let source = match &self.path {
            Some(path) => path.display().to_string(),
            None => "the AWS_* environment variables".into(),
        };
        let default = if self.endpoint.is_none() { ", with the default endpoint" } else { "" };
        format!("the S3 settings are from {source}{default}")
    }

    pub(super) fn region(&self) -> Result<&str> {
        match self.region.as_deref().unwrap_or("us-east-1") {
            region if consists_of(region, "-_.") => Ok(region),
            _ => Err(invalid("the S3 region is invalid; use a name such as us-east-1")),
        }
    }

    /// Returns the URL of the server that holds `bucket`.
    pub(in crate::storage) fn endpoint(&self, bucket: &str) -> Result<String> {
        let mut url = match &self.endpoint {
            Some(url) => url.trim_end_matches('/').to_owned(),
            None => format!("https://s3.{}.amazonaws.com", self.region()?),
        };
        if !is_endpoint(&url) {
            return Err(invalid(
                "the S3 endpoint is invalid; use https://HOST[:PORT] or http://HOST[:PORT], \
                 without user information or a query",
            ));
        }
        if self.virtual_hosted {
            url = url.replacen("://", &format!("://{bucket}."), 1);
            if !is_endpoint(&url) {
                return Err(invalid("virtual_hosted requires an S3 endpoint with a DNS name"));
            }
        }
        Ok(url)
    }

    /// Returns the certificates to trust in addition to the system's.
    pub(super) fn certificates(&self) -> Result<Vec<Certificate>> {
        let Some(pem) = &self.ca_pem else { return Ok(Vec::new()) };
        let certificates = Certificate::from_pem_bundle(pem).ok().filter(|it| !it.is_empty());
        certificates.ok_or_else(|| invalid("the ca_file of the S3 settings has no PEM certificate"))
    }

    /// Returns a builder with the region, the style of addressing and the credentials.
    pub(super) fn builder(&self, variable: Environment<'_>) -> Result<AmazonS3Builder> {
        let mut builder = AmazonS3Builder::new()
            .with_region(self.region()?)
            .with_virtual_hosted_style_request(self.virtual_hosted);
        for (name, key, value) in [
            ("access_key_id", Key::AccessKeyId, &self.access_key_id),
            ("secret_access_key", Key::SecretAccessKey, &self.secret_access_key),
            ("session_token", Key::Token, &self.session_token),
        ] {
            let Some(value) = value else { continue };
            if self.instance_credentials {
                let problem = format!("both {name} and instance_credentials; remove one");
                return Err(invalid(format!("the S3 settings have {problem}")));
            }
            let is_header = key != Key::SecretAccessKey;
            let is_invalid = |it: char| it.is_control() || (is_header && !it.is_ascii());
            if value.is_empty() || value.contains(is_invalid) {
                return Err(invalid(format!("the S3 {name} is empty or has an invalid character")));
            }
            builder = builder.with_config(key, value);
        }
        if self.instance_credentials {
            return with_role(builder, variable);
        }
        // A builder without keys would use the instance metadata service.
        if self.access_key_id.is_none() || self.secret_access_key.is_none() {
            return Err(invalid(
                "no S3 credentials; set both access_key_id and secret_access_key (or \
                 instance_credentials = true) in the file of --s3-config, or without that file, \
                 AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            ));
        }
        Ok(builder)
    }
}

/// Selects the role of the pod or the container, or else that of the instance.
fn with_role(mut builder: AmazonS3Builder, variable: Environment<'_>) -> Result<AmazonS3Builder> {
    for (name, key) in ROLE_VARIABLES {
        if let Some(value) = variable(name) {
            builder = builder.with_config(key, value);
        }
    }
    let has = |key| builder.get_config_value(&key).is_some();
    let is_container = (has(Key::WebIdentityTokenFile) && has(Key::RoleArn))
        || has(Key::ContainerCredentialsRelativeUri)
        || (has(Key::ContainerCredentialsFullUri) && has(Key::ContainerAuthorizationTokenFile));
    let disabled = variable("AWS_EC2_METADATA_DISABLED");
    if !is_container && disabled.is_some_and(|it| it.eq_ignore_ascii_case("true")) {
        return Err(invalid(
            "no S3 credentials; instance_credentials conflicts with AWS_EC2_METADATA_DISABLED",
        ));
    }
    Ok(builder)
}
