//! The catalog of one backup, which holds everything that a restore needs besides the files.
//!
//! ```text
//! | magic u64 | catalog version u32 | database format version u32 |
//! | sequence u64 | creation time, ms since the Unix epoch u64 | manifest number u64 |
//! | manifest edit: varint length and bytes |
//! | file* | crc u32 |                 crc over all that precedes it, with the backup id as context
//!
//! file = | name: varint length and bytes | size u64 | XXH3-128 of the contents u128 |
//! ```

use crate::base::checksum::context_checksum;
use crate::base::coding::{put_prefixed, take_bytes, take_prefixed, take_u32, take_u64};
use crate::base::error::{Error, Result};
use crate::base::key::{FileNumber, SequenceNumber};
use crate::base::limits::{FORMAT_VERSION, NUMBER_MAX};
use crate::file::name;
use crate::format::edit::VersionEdit;
use std::path::Path;

const MAGIC: u64 = u64::from_le_bytes(*b"TreeBKUP");
const CATALOG_VERSION: u32 = 1;

/// An immutable file of a database, identified by its name and contents.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct BackupFile {
    /// The name in the database directory.
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) hash: u128,
}

/// The decoded contents of a catalog.
pub(super) struct Catalog {
    pub(super) sequence: SequenceNumber,
    pub(super) created_ms: u64,
    pub(super) manifest_number: FileNumber,
    pub(super) manifest_edit: VersionEdit,
    pub(super) files: Vec<BackupFile>,
}

impl Catalog {
    pub(super) fn encode(&self, id: u64) -> Vec<u8> {
        let mut out = MAGIC.to_le_bytes().to_vec();
        out.extend(CATALOG_VERSION.to_le_bytes());
        out.extend(self.manifest_edit.header_version().to_le_bytes());
        for number in [self.sequence, self.created_ms, self.manifest_number.0] {
            out.extend(number.to_le_bytes());
        }
        let mut edit = Vec::new();
        self.manifest_edit.encode(&mut edit);
        put_prefixed(&mut out, &edit);
        for file in &self.files {
            put_prefixed(&mut out, file.name.as_bytes());
            out.extend(file.bytes.to_le_bytes());
            out.extend(file.hash.to_le_bytes());
        }
        out.extend(context_checksum(id, 0, &out).to_le_bytes());
        out
    }

    /// Decodes the catalog of backup `id`, which was read from `path`.
    ///
    /// # Errors
    /// [`Error::Corruption`] or [`Error::NewerFormat`].
    pub(super) fn decode(bytes: &[u8], id: u64, path: &Path) -> Result<Catalog> {
        let corrupt = |problem: &str| corrupt_catalog(path, id, problem);
        let (mut body, crc) = bytes.split_last_chunk().ok_or_else(|| corrupt("is truncated"))?;
        if context_checksum(id, 0, body) != u32::from_le_bytes(*crc) {
            return Err(corrupt("has the wrong checksum"));
        }
        if take_u64(&mut body) != Some(MAGIC) {
            return Err(corrupt("has the wrong magic number"));
        }
        let mut take_version = |supported| {
            let found = take_u32(&mut body).ok_or_else(|| corrupt("is truncated"))?;
            if found > supported {
                return Err(Error::NewerFormat { path: path.to_owned(), found, supported });
            }
            Ok(found)
        };
        take_version(CATALOG_VERSION)?;
        let format_version = take_version(FORMAT_VERSION)?;
        let mut catalog = decode_body(body).ok_or_else(|| corrupt("is malformed"))?;
        catalog.manifest_edit.set_header_version(format_version);
        Ok(catalog)
    }
}

/// Returns the error for a catalog that cannot be used. `problem` continues "the catalog".
pub(super) fn corrupt_catalog(path: &Path, id: u64, problem: &str) -> Error {
    let detail = format!(
        "the catalog of backup {id} {problem} (other backups can still be restored, and \
         BackupEngine::delete removes this one)"
    );
    Error::corruption(path, 0, detail)
}

fn decode_body(mut body: &[u8]) -> Option<Catalog> {
    let input = &mut body;
    let (sequence, created_ms) = (take_u64(input)?, take_u64(input)?);
    let manifest_number = FileNumber(take_u64(input).filter(|number| *number <= NUMBER_MAX)?);
    let manifest_edit = VersionEdit::decode(take_prefixed(input)?).ok()?;
    let mut files = Vec::new();
    while !input.is_empty() {
        let name = std::str::from_utf8(take_prefixed(input)?).ok()?;
        // A name becomes a path in a restore, so it must not lead out of the target directory.
        name::parse(name)?;
        let bytes = take_u64(input)?;
        let hash = u128::from_le_bytes(take_bytes(input, 16)?.try_into().ok()?);
        files.push(BackupFile { name: name.to_owned(), bytes, hash });
    }
    Some(Catalog { sequence, created_ms, manifest_number, manifest_edit, files })
}
