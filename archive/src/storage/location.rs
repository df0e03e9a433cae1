//! The address of a target.

use super::directory::Directory;
use super::name;
use super::s3::{Bucket, Config};
use super::store::Store;
use crate::base::error::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::fmt::{self, Display};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

const LOCATION_BYTES_MAX: usize = 4096;
/// A key in S3 has up to 1,024 bytes, which include the name of the file.
const PREFIX_BYTES_MAX: usize = 512;

/// `s3://BUCKET/PREFIX` or a directory. The prefix is literal: it is not percent-decoded.
///
/// A parse error never quotes the text, which may contain a secret.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Location(Kind);

#[derive(Clone, Debug, Eq, PartialEq)]
enum Kind {
    Directory(PathBuf),
    S3 { bucket: String, prefix: String },
}

impl Location {
    /// Returns the path of a directory, which may be relative, or `None` for a bucket.
    pub fn directory(&self) -> Option<&Path> {
        match &self.0 {
            Kind::Directory(path) => Some(path),
            Kind::S3 { .. } => None,
        }
    }

    /// Opens the target for a command, without accessing it. A directory ignores `s3_config`.
    pub fn open(&self, s3_config: Option<&Path>) -> Result<Arc<dyn Store>> {
        Ok(match self.directory() {
            Some(path) => Arc::new(Directory::new(path)),
            None => Arc::new(self.open_bucket(s3_config)?),
        })
    }

    /// Opens a bucket with the settings in the file `s3_config`, or else in the environment. It
    /// reads the system's certificates and sends no request. Fails for a directory.
    pub fn open_bucket(&self, s3_config: Option<&Path>) -> Result<Bucket> {
        let mut config = read_config(s3_config)?;
        config.is_patient = true;
        self.open_with(&config)
    }

    fn open_with(&self, config: &Config) -> Result<Bucket> {
        let Kind::S3 { bucket, prefix } = &self.0 else {
            return Err(ErrorKind::Invalid.with_message(format!("{self} is not an s3:// URL")));
        };
        Bucket::open(bucket, prefix, config, &variable)
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|it| !it.is_empty())
}

fn read_config(path: Option<&Path>) -> Result<Config> {
    path.map_or_else(|| Ok(Config::from_environment(&variable)), Config::read)
}

/// Opens targets for a node. It keeps the last bucket, with its connections and the credentials of
/// its role, until the settings change.
#[derive(Default)]
pub struct Opener(Mutex<Option<Opened>>);

type Opened = (Location, Config, Arc<dyn Store>);

impl Opener {
    /// Like [`Location::open`], but requests fail within seconds, because the node repeats them.
    pub fn open(&self, location: &Location, s3_config: Option<&Path>) -> Result<Arc<dyn Store>> {
        if location.directory().is_some() {
            return location.open(None);
        }
        let (config, mut last) = (read_config(s3_config)?, self.0.lock());
        if let Some((.., store)) = last.as_ref().filter(|it| it.0 == *location && it.1 == config) {
            return Ok(Arc::clone(store));
        }
        let store = Arc::new(location.open_with(&config)?);
        Ok(Arc::clone(&last.insert((location.clone(), config, store)).2))
    }
}

fn refuse(problem: impl Display) -> Result<Location> {
    Err(ErrorKind::Invalid.with_message(format!("the target {problem}")))
}

/// Parses the text after `s3://`.
fn parse_url(text: &str) -> Result<Location> {
    // A secret key may contain `/`, so an `@` at any position may end the user information.
    if text.contains('@') {
        return refuse("has user information (`@`); pass credentials with --s3-config");
    }
    if text.contains(['?', '#']) {
        return refuse("has a query or a fragment (`?` or `#`); pass settings with --s3-config");
    }
    let text = text.trim_end_matches('/');
    let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
    if bucket.is_empty() {
        return refuse("has no bucket; use s3://BUCKET/PREFIX");
    }
    // Old buckets and other servers allow more than the rules for a new bucket in Amazon S3.
    if bucket.len() > 255
        || !bucket.starts_with(|it: char| it.is_ascii_alphanumeric())
        || !bucket.chars().all(|it| it.is_ascii_alphanumeric() || ".-_".contains(it))
    {
        return refuse(
            "has an invalid bucket name; use s3://BUCKET/PREFIX, and pass an endpoint with \
             --s3-config",
        );
    }
    if prefix.len() > PREFIX_BYTES_MAX {
        return refuse(format!("has a prefix that is longer than {PREFIX_BYTES_MAX} bytes"));
    }
    if !prefix.is_empty() && !name::is_valid(prefix) {
        return refuse("has `.`, `..` or an empty segment in its prefix");
    }
    Ok(Location(Kind::S3 { bucket: bucket.into(), prefix: prefix.into() }))
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Location> {
        if text.is_empty() {
            return refuse("is empty; use s3://BUCKET/PREFIX or a directory");
        }
        if text.len() > LOCATION_BYTES_MAX {
            return refuse(format!("is longer than {LOCATION_BYTES_MAX} bytes"));
        }
        if text.contains(char::is_control) {
            return refuse("has a control character");
        }
        match text.split_once(':').filter(|(scheme, _)| !scheme.contains('/')) {
            Some(("s3" | "S3", rest)) => match rest.strip_prefix("//") {
                Some(rest) => parse_url(rest),
                None => refuse("has no `//` after `s3:`; use s3://BUCKET/PREFIX"),
            },
            Some((_, rest)) if rest.starts_with("//") => {
                refuse("has an unsupported scheme; use s3://BUCKET/PREFIX or a directory")
            }
            _ if text.starts_with('/') && text.split('/').any(|it| it == "..") => {
                refuse("has `..` in an absolute path; name the directory without it")
            }
            _ => Ok(Location(Kind::Directory(Path::new(text).components().collect()))),
        }
    }
}

impl Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::Directory(path) => write!(formatter, "{}", path.display()),
            Kind::S3 { bucket, prefix } => write!(formatter, "s3://{}", name::join(bucket, prefix)),
        }
    }
}
