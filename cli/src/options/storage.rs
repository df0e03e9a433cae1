//! The options of the commands that read or write a bucket or an archive themselves.

use crate::base::exit::{CommandError, Exit, Result};
use clap::Args;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use treering_archive::Key;
use treering_archive::storage::{Location, Store};

#[derive(Args, Clone, Debug, Default)]
#[allow(missing_docs, reason = "clap would print it as help")]
pub struct StorageFlags {
    /// TOML file with the endpoint, region and credentials for an s3:// target [default: the AWS_*
    /// environment variables]
    #[arg(long, env = "TREERING_S3_CONFIG", value_name = "FILE")]
    pub(crate) s3_config: Option<PathBuf>,
    /// File with the key of an encrypted archive
    #[arg(long, env = "TREERING_ARCHIVE_KEY", value_name = "FILE")]
    pub(crate) archive_key: Option<PathBuf>,
}

impl StorageFlags {
    /// Opens a target, without network I/O.
    pub fn store(&self, location: &Location) -> Result<Arc<dyn Store>> {
        Ok(location.open(self.s3_config.as_deref())?)
    }

    /// Reads the key file, if there is one.
    pub fn key(&self) -> Result<Option<Key>> {
        Ok(self.archive_key.as_deref().map(Key::read).transpose()?)
    }
}

/// Parses a target, and makes a directory absolute.
///
/// This must not be a clap parser, because clap's error would print a secret in the URL.
pub fn parse_location(text: &str) -> Result<Location> {
    let parse =
        |text: &str| text.parse::<Location>().map_err(|it| Exit::Usage.with_message(it.message));
    let directory = Path::new(text);
    if directory.is_relative() && parse(text)?.directory().is_none() {
        return parse(text);
    }
    let absolute = resolve(directory).map_err(CommandError::file(directory))?;
    let refuse = || CommandError::setting(absolute.to_string_lossy(), "the path must be UTF-8");
    parse(absolute.to_str().ok_or_else(refuse)?)
}

/// Returns an absolute path without `..`. Only the part up to the last `..` must exist.
fn resolve(path: &Path) -> std::io::Result<PathBuf> {
    match path.ancestors().find(|ancestor| ancestor.ends_with("..")) {
        Some(base) => Ok(base.canonicalize()?.join(path.strip_prefix(base).expect("an ancestor"))),
        None => std::path::absolute(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_becomes_absolute() {
        let expected = std::env::current_dir().unwrap().join("archive");
        for text in ["./archive", "src/../archive/"] {
            assert_eq!(parse_location(text).unwrap().directory(), Some(&*expected));
        }
    }

    #[test]
    fn url_with_a_secret_is_refused_without_quoting_it() {
        let error = parse_location("s3://name:hunter2@bucket/prefix").unwrap_err();
        assert!(error.exit == Exit::Usage && !error.message.contains("hunter2"), "{error:?}");
    }
}
