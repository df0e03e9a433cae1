//! File names in a database directory.
//!
//! ```text
//! LOCK              held while the database is open
//! CURRENT           names the current manifest
//! MANIFEST-000001   log of version edits
//! MIRROR-000001     second copy of that manifest
//! 000012.sst        table with file number 12
//! 000013.blob       blob file with file number 13
//! 000003.wal        WAL segment, slot 3 (recycled in place)
//! 000120.chg        change file that begins with sequence number 120
//! RING              WAL ring buffer: the newest WAL bytes, memory-mapped
//! BALLAST           reserved space, deleted when the disk is full
//! MARK-000123       empty; its name is the high-water mark (only if one was ever raised)
//! LOG               text log written by an application (db_bench); unused by the engine
//! COPY.tmp          empty; without CURRENT, it marks an unfinished checkpoint or restore
//! *.tmp             incomplete file; removed at open
//! ```

use crate::base::key::{FileNumber, SequenceNumber};
use crate::base::limits::NUMBER_MAX;
use crate::format::table_info::TableInfo;
use std::path::{Path, PathBuf};

/// Name of the lock file.
pub const LOCK: &str = "LOCK";
/// Name of the file that points to the current manifest.
pub const CURRENT: &str = "CURRENT";
/// Name of the file that backs the WAL ring buffer.
pub const RING: &str = "RING";
/// Name of the ballast file, which reserves disk space.
pub const BALLAST: &str = "BALLAST";
/// Name of the file that exists while a checkpoint or a restore is written.
pub const COPY_MARKER: &str = "COPY.tmp";

/// Name of a text log that applications may write. The engine never reads or writes it.
pub const LOG: &str = "LOG";

/// The type of a file in a database directory, as parsed from its name.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FileKind {
    /// `LOCK`.
    Lock,
    /// `CURRENT`.
    Current,
    /// `RING`.
    Ring,
    /// `BALLAST`.
    Ballast,
    /// `MANIFEST-n`.
    Manifest(FileNumber),
    /// `MIRROR-n`, the copy of manifest n.
    Mirror(FileNumber),
    /// `n.sst`.
    Table(FileNumber),
    /// `n.blob`.
    Blob(FileNumber),
    /// `n.wal`, the WAL segment file with slot number n.
    Wal(u64),
    /// `n.chg`, the change file whose first sequence number is n.
    Changes(SequenceNumber),
    /// `MARK-n`, where n is the high-water mark.
    Mark(u64),
    /// `LOG`.
    InfoLog,
    /// Any of the other names followed by `.tmp`, which is an incomplete file, or `COPY.tmp`.
    Temporary,
}

/// An immutable file that holds keys or values.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum DataFile {
    /// A table.
    Table(FileNumber),
    /// A blob file.
    Blob(FileNumber),
}

impl DataFile {
    /// Parses the name of a table or a blob file.
    pub fn parse(name: &str) -> Option<DataFile> {
        match parse(name)? {
            FileKind::Table(number) => Some(DataFile::Table(number)),
            FileKind::Blob(number) => Some(DataFile::Blob(number)),
            _ => None,
        }
    }

    /// Returns the file's path within `directory`.
    pub fn path(self, directory: &Path) -> PathBuf {
        match self {
            DataFile::Table(number) => table(directory, number),
            DataFile::Blob(number) => blob(directory, number),
        }
    }
}

/// Returns the path of a table.
pub fn table(directory: &Path, number: FileNumber) -> PathBuf {
    directory.join(format!("{:06}.sst", number.0))
}

/// Returns the path of a blob file.
pub fn blob(directory: &Path, number: FileNumber) -> PathBuf {
    directory.join(format!("{:06}.blob", number.0))
}

/// Returns the paths of a new table and of the blob files that were written with it.
pub fn new_files(directory: &Path, info: &TableInfo) -> Vec<PathBuf> {
    let blobs = info.new_blob_files().map(|file| blob(directory, FileNumber(file.number)));
    blobs.chain([table(directory, FileNumber(info.table_id))]).collect()
}

/// Returns the path of a manifest.
pub fn manifest(directory: &Path, number: FileNumber) -> PathBuf {
    directory.join(format!("MANIFEST-{:06}", number.0))
}

/// Returns the path of the copy of a manifest.
pub fn mirror(directory: &Path, number: FileNumber) -> PathBuf {
    directory.join(format!("MIRROR-{:06}", number.0))
}

/// Returns the paths of a manifest and of its copy.
pub fn manifest_files(directory: &Path, number: FileNumber) -> [PathBuf; 2] {
    [manifest(directory, number), mirror(directory, number)]
}

/// Returns the temporary path at which a new `CURRENT` is written.
pub fn temp_current(directory: &Path) -> PathBuf {
    directory.join(format!("{CURRENT}.tmp"))
}

/// Returns the path of the WAL segment file with number `slot`.
pub fn wal(directory: &Path, slot: u64) -> PathBuf {
    directory.join(format!("{slot:06}.wal"))
}

/// Returns the path of the change file whose first sequence number is `first`.
pub fn changes(directory: &Path, first: SequenceNumber) -> PathBuf {
    directory.join(format!("{first:06}.chg"))
}

/// Returns the path of the file that records a high-water mark.
pub fn mark(directory: &Path, value: u64) -> PathBuf {
    directory.join(format!("MARK-{value:06}"))
}

/// Returns true for entries that file systems and tools add to an otherwise empty directory:
/// `lost+found`, and names that start with a dot. The database never touches them.
pub fn is_ignored(name: &str) -> bool {
    name == "lost+found" || name.starts_with('.')
}

/// Parses a file name. Returns `None` if it is not the name of a database file.
pub fn parse(name: &str) -> Option<FileKind> {
    match name {
        LOCK => return Some(FileKind::Lock),
        CURRENT => return Some(FileKind::Current),
        RING => return Some(FileKind::Ring),
        BALLAST => return Some(FileKind::Ballast),
        COPY_MARKER => return Some(FileKind::Temporary),
        LOG => return Some(FileKind::InfoLog),
        _ => {}
    }
    let number = |text: &str| -> Option<u64> {
        let is_numeric = text.len() >= 6 && text.bytes().all(|byte| byte.is_ascii_digit());
        is_numeric.then(|| text.parse().ok()).flatten().filter(|&number| number <= NUMBER_MAX)
    };
    if let Some(rest) = name.strip_prefix("MANIFEST-") {
        return number(rest).map(|n| FileKind::Manifest(FileNumber(n)));
    }
    if let Some(rest) = name.strip_prefix("MIRROR-") {
        return number(rest).map(|n| FileKind::Mirror(FileNumber(n)));
    }
    if let Some(rest) = name.strip_prefix("MARK-") {
        return number(rest).map(FileKind::Mark);
    }
    if let Some(rest) = name.strip_suffix(".sst") {
        return number(rest).map(|n| FileKind::Table(FileNumber(n)));
    }
    if let Some(rest) = name.strip_suffix(".blob") {
        return number(rest).map(|n| FileKind::Blob(FileNumber(n)));
    }
    if let Some(rest) = name.strip_suffix(".wal") {
        return number(rest).map(FileKind::Wal);
    }
    if let Some(rest) = name.strip_suffix(".chg") {
        return number(rest).map(FileKind::Changes);
    }
    let is_known = |stem: &str| parse(stem).is_some();
    name.strip_suffix(".tmp").filter(|stem| is_known(stem)).map(|_| FileKind::Temporary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_file_names_are_not_parsed() {
        let directory = Path::new("d");
        let name = |path: PathBuf| path.file_name().map(|n| n.to_string_lossy().into_owned());
        assert_eq!(name(table(directory, FileNumber(7))).as_deref(), Some("000007.sst"));
        assert_eq!(parse("000007.sst"), Some(FileKind::Table(FileNumber(7))));
        assert_eq!(parse("1234567.wal"), Some(FileKind::Wal(1_234_567)));
        assert_eq!(parse("CURRENT.tmp"), Some(FileKind::Temporary));
        for foreign in [
            "7.sst",
            "00000x.sst",
            "notes.tmp",
            "000007.sst.bak",
            "MANIFEST",
            "+00007.wal",
            "18446744073709551615.sst",
        ] {
            assert_eq!(parse(foreign), None, "{foreign}");
        }
    }
}
