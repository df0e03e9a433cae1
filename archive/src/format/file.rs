//! The names of files, and references to them.

use serde::{Deserialize, Serialize};

/// The name of the file that marks a target as an archive.
pub const MARKER: &str = "ARCHIVE";
pub(crate) const CATALOGS: &str = "catalogs";
pub(crate) const FILES: &str = "files";

pub(crate) fn catalog_name(sequence: u64) -> String {
    format!("{CATALOGS}/{sequence:016x}")
}

/// Parses exactly the numbers that names contain.
pub(crate) fn parse_number(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|number| format!("{number:016x}") == text)
}

/// A file in [`FILES`].
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct File {
    /// The latest catalog when its upload was planned.
    pub(crate) sequence: u64,
    pub(crate) id: u64,
    pub(crate) bytes: u64,
}

impl File {
    pub(crate) fn name(&self) -> String {
        format!("{FILES}/{:016x}-{:016x}", self.sequence, self.id)
    }

    /// Parses an entry of the directory.
    pub(crate) fn parse(name: &str, bytes: u64) -> Option<File> {
        let (sequence, id) = name.split_once('-')?;
        Some(File { sequence: parse_number(sequence)?, id: parse_number(id)?, bytes })
    }
}

/// A node of a [`Tree`]. Above height 0, its file is an *index*, which lists its children.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Node {
    pub(crate) file: File,
    pub(crate) height: u8,
    /// The inclusive bounds of the versions of a log, or of the tokens of a base.
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// A sequence of files, whose size in the catalog is logarithmic.
pub(crate) type Tree = Vec<Node>;
