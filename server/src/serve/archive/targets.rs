//! Opens a target with this node's credentials and key.

use crate::settings::{ArchiveSettings, Settings};
use parking_lot::Mutex;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use treering_archive::storage::{Location, Opener, Store};
use treering_archive::{ErrorKind, Key, Result};
use treering_dataplane::base::error::Error;

/// The settings with which this node opens targets.
pub(in crate::serve) struct Targets {
    data: PathBuf,
    s3_config: Option<PathBuf>,
    key: Option<PathBuf>,
    /// The last directory that was accepted. Checking it again would block if it has begun to hang.
    accepted: Mutex<Option<PathBuf>>,
    opener: Opener,
}

impl Targets {
    /// Checks the files that the settings name, without any network I/O.
    pub(in crate::serve) fn new(
        settings: &Settings,
        archive: &ArchiveSettings,
    ) -> std::result::Result<Targets, Error> {
        let (s3_config, key) = (archive.s3_config.clone(), archive.key.clone());
        if let Some(path) = &s3_config {
            let opened = "s3://bucket/prefix".parse().and_then(|it: Location| it.open(Some(path)));
            opened.map_err(|error| Error::setting("s3-config", error.message))?;
        }
        if let Some(path) = &key {
            Key::read(path).map_err(|error| Error::setting("archive-key", error.message))?;
        }
        let data = std::path::absolute(&settings.data).map_err(Error::file(&settings.data))?;
        Ok(Targets { data, s3_config, key, accepted: Mutex::default(), opener: Opener::default() })
    }

    /// Reads the files again, and opens `target`.
    pub(super) fn open(&self, target: &str) -> Result<(Arc<dyn Store>, Option<Key>)> {
        let location: Location = target.parse()?;
        let is_new = |directory: &&Path| self.accepted.lock().as_deref() != Some(*directory);
        if let Some(directory) = location.directory().filter(is_new) {
            check_directory(directory, &self.data)?;
            *self.accepted.lock() = Some(directory.to_owned());
        }
        let key = self.key.as_deref().map(Key::read).transpose()?;
        Ok((self.opener.open(&location, self.s3_config.as_deref())?, key))
    }
}

fn check_directory(directory: &Path, data: &Path) -> Result<()> {
    let problem = if directory.is_relative() {
        "is a relative path"
    } else if resolve(directory).starts_with(resolve(data)) {
        "is inside the data directory"
    } else {
        return Ok(());
    };
    Err(ErrorKind::Invalid.with_message(format!(
        "{} {problem}; use the absolute path of a separate directory that all nodes share",
        directory.display()
    )))
}

/// Resolves the links and `..` in an absolute path, which need not exist.
fn resolve(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |mut resolved, component| {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
        resolved.canonicalize().unwrap_or(resolved)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_must_be_absolute_and_outside_the_data() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        std::fs::create_dir(at("data")).unwrap();
        std::os::unix::fs::symlink(at("data"), at("link")).unwrap();
        for data in ["data", "link"].map(at) {
            for inside in ["data", "data/new/new", "link/new", "new/../link/new"] {
                assert!(check_directory(&at(inside), &data).is_err(), "{inside}");
            }
            for outside in ["data-archive", "data/../archive"] {
                assert_eq!(check_directory(&at(outside), &data), Ok(()));
            }
            assert!(check_directory(Path::new("archive"), &data).is_err());
        }
    }
}
