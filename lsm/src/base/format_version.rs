//! The list of format versions, which is modelled on Pebble's `format_major_version.go`.
//!
//! To change the format, add a variant to [`FormatVersion`] and to its list `ALL`. Write the new
//! format only if `VersionSet::format_version` is at least that variant. "Changing the format" in
//! `docs/internals/format.md` has the remaining steps.

use std::fmt;

/// The format version of a database, which limits what the engine may write to its files.
///
/// A release opens every database whose version it knows, and rejects the others with
/// [`Error::NewerFormat`](crate::Error::NewerFormat). The version only rises, and only through
/// [`Options::format_version`](crate::Options::format_version) or
/// [`Db::raise_format_version`](crate::Db::raise_format_version). Until then, an application can
/// return to the release that it used before.
///
/// Versions 1 and 2 can be read but not written. Opening such a database for writing raises it to
/// version 3.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum FormatVersion {
    /// The format of release 0.3.0. Adds compression dictionaries in blob files, key samples, and
    /// time marks in the WAL.
    V3 = 3,
    /// Adds a second copy of the manifest, and parity for the dictionaries of blob files.
    /// Releases up to 0.3.0 cannot open the database.
    V4 = 4,
}

/// The version in the headers and footers of tables, change files and the WAL: the last
/// one that changed their layout.
pub(crate) const DATA_FILE_VERSION: u32 = FormatVersion::V3.number();

impl FormatVersion {
    /// The versions that this release can write, oldest first.
    const ALL: &[FormatVersion] = &[FormatVersion::V3, FormatVersion::V4];

    /// The oldest version that this release can write.
    pub(crate) const OLDEST: FormatVersion = Self::ALL[0];

    /// The newest version that this release supports, which is the default for new databases.
    pub const NEWEST: FormatVersion = Self::ALL[Self::ALL.len() - 1];

    /// Returns the number that identifies the version in files and in error messages.
    pub const fn number(self) -> u32 {
        self as u32
    }

    /// Returns the version with this number, or `None` if it is below 3 or above [`Self::NEWEST`].
    pub fn from_number(number: u32) -> Option<FormatVersion> {
        Self::ALL.iter().copied().find(|version| version.number() == number)
    }
}

/// Prints the number.
impl fmt::Display for FormatVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number().fmt(f)
    }
}
