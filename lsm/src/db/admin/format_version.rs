//! Reads and raises the format version of an open database.
//!
//! The version is in the manifest's header, which every release checks before it modifies a file.
//! A raise therefore writes a new manifest, and takes effect atomically when `CURRENT` is replaced.

use crate::base::error::{Error, Result};
use crate::base::format_version::FormatVersion;
use crate::db::state::DbInner;

impl DbInner {
    /// Implements [`Db::format_version`](crate::Db::format_version).
    pub(crate) fn format_version(&self) -> FormatVersion {
        if self.is_forked() { FormatVersion::OLDEST } else { self.versions.lock().format_version() }
    }

    /// Implements [`Db::raise_format_version`](crate::Db::raise_format_version).
    pub(crate) fn raise_format_version(&self, version: FormatVersion) -> Result<()> {
        self.check_process()?;
        // The lock keeps the manifest from being closed or poisoned after the check.
        let mut versions = self.versions.lock();
        match self.check_modifiable() {
            Ok(()) | Err(Error::NoSpace { .. }) if version <= versions.format_version() => {
                return Ok(());
            }
            result => result?,
        }
        match self.rewrite_manifest(&mut versions, Some(version)) {
            // The failure has deleted the ballast (a reserve file), so there may be space now.
            Err(Error::NoSpace { .. }) => self.rewrite_manifest(&mut versions, Some(version)),
            result => result,
        }
    }
}
