//! The ways in which this suite corrupts the files of a database.

use crate::workload::{Files, Fixture};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// The bytes to append to a file: zeros, seeded random bytes, or a copy of the file.
#[derive(Clone, Copy, Debug)]
pub(super) enum Extension {
    Zeros(usize),
    Garbage(u64, usize),
    Duplicate,
}

/// A single modification of a database directory. `file` is the file that is modified, `from` is
/// the source file, and `older` is the index of an earlier state of the directory.
#[derive(Clone, Debug)]
pub(super) enum Corruption {
    Truncate {
        file: String,
        length: usize,
    },
    Zero {
        file: String,
        range: Range<usize>,
    },
    /// Copies a byte range to another offset in the same file.
    CopyRange {
        file: String,
        range: Range<usize>,
        to: usize,
    },
    /// Swaps two ranges. `first` must end at or before the start of `second`. If their lengths
    /// differ, the bytes between them shift.
    Swap {
        file: String,
        first: Range<usize>,
        second: Range<usize>,
    },
    /// Overwrites part of a file with a range of another file.
    CopyFromFile {
        from: String,
        range: Range<usize>,
        file: String,
        to: usize,
    },
    /// Reverts a byte range to an earlier state, like a lost write.
    RevertRange {
        file: String,
        older: usize,
        range: Range<usize>,
    },
    /// Reverts a whole file to an earlier state.
    RevertFile {
        file: String,
        older: usize,
    },
    /// Replaces a file with a differently named file from an earlier state.
    ReplaceWithOldFile {
        from: String,
        older: usize,
        file: String,
    },
    Delete {
        file: String,
    },
    CopyFile {
        from: String,
        file: String,
    },
    Rename {
        from: String,
        file: String,
    },
    SwapFiles {
        first: String,
        second: String,
    },
    Extend {
        file: String,
        with: Extension,
    },
    /// Reverts `CURRENT` to an earlier state, and restores that state's manifest if it no longer
    /// exists.
    RevertCurrent {
        older: usize,
    },
}

impl Corruption {
    /// Returns the name under which this kind of corruption is counted.
    pub(super) fn label(&self) -> &'static str {
        match self {
            Corruption::Truncate { .. } => "cut",
            Corruption::Zero { .. } => "zeroed",
            Corruption::CopyRange { .. } => "repeated",
            Corruption::Swap { .. } => "swapped",
            Corruption::CopyFromFile { .. } => "across",
            Corruption::RevertRange { .. } => "old_bytes",
            Corruption::RevertFile { .. } => "old_file",
            Corruption::ReplaceWithOldFile { .. } => "old_file_over",
            Corruption::Delete { .. } => "deleted",
            Corruption::CopyFile { .. } => "over",
            Corruption::Rename { .. } => "renamed",
            Corruption::SwapFiles { .. } => "exchanged",
            Corruption::Extend { .. } => "extended",
            Corruption::RevertCurrent { .. } => "old_current",
        }
    }

    /// Applies the corruption to `files`.
    pub(super) fn apply(&self, fixture: &Fixture, files: &mut Files) {
        match self {
            Corruption::Truncate { file, length } => {
                edit(files, file, |bytes| bytes.truncate(*length))
            }
            Corruption::Zero { file, range } => {
                edit(files, file, |bytes| bytes[range.clone()].fill(0))
            }
            Corruption::CopyRange { file, range, to } => {
                edit(files, file, |bytes| bytes.copy_within(range.clone(), *to));
            }
            Corruption::Swap { file, first, second } => edit(files, file, |bytes| {
                let between = &bytes[first.end..second.start];
                let swapped = [&bytes[second.clone()], between, &bytes[first.clone()]].concat();
                bytes[first.start..second.end].copy_from_slice(&swapped);
            }),
            Corruption::CopyFromFile { from, range, file, to } => {
                let source = Arc::clone(&fixture.files[from]);
                overwrite(files, file, *to, &source[range.clone()]);
            }
            Corruption::RevertRange { file, older, range } => {
                let Some(source) = fixture.older_files[*older].get(file) else { return };
                let range = range.start.min(source.len())..range.end.min(source.len());
                overwrite(files, file, range.start, &source[range]);
            }
            Corruption::RevertFile { file, older } => {
                if let Some(source) = fixture.older_files[*older].get(file) {
                    files.insert(file.clone(), Arc::clone(source));
                }
            }
            Corruption::ReplaceWithOldFile { from, older, file } => {
                if let Some(source) = fixture.older_files[*older].get(from) {
                    files.insert(file.clone(), Arc::clone(source));
                }
            }
            Corruption::Delete { file } => drop(files.remove(file)),
            Corruption::CopyFile { from, file } => {
                files.insert(file.clone(), Arc::clone(&fixture.files[from]));
            }
            Corruption::Rename { from, file } => {
                files.remove(from);
                files.insert(file.clone(), Arc::clone(&fixture.files[from]));
            }
            Corruption::SwapFiles { first, second } => {
                files.insert(first.clone(), Arc::clone(&fixture.files[second]));
                files.insert(second.clone(), Arc::clone(&fixture.files[first]));
            }
            Corruption::Extend { file, with } => edit(files, file, |bytes| with.append_to(bytes)),
            Corruption::RevertCurrent { older } => {
                let older = &fixture.older_files[*older];
                let Some(current) = older.get(CURRENT) else { return };
                files.insert(CURRENT.to_owned(), Arc::clone(current));
                for (name, bytes) in older.iter().filter(|(name, _)| name.starts_with("MANIFEST-"))
                {
                    files.entry(name.clone()).or_insert_with(|| Arc::clone(bytes));
                }
            }
        }
    }
}

const CURRENT: &str = treering_lsm::file::name::CURRENT;

impl Extension {
    fn append_to(self, bytes: &mut Vec<u8>) {
        match self {
            Extension::Zeros(count) => bytes.resize(bytes.len() + count, 0),
            Extension::Garbage(seed, count) => {
                let mut random = crate::runner::Random::scrambled(seed);
                bytes.extend((0..count).map(|_| random.next_u64() as u8));
            }
            Extension::Duplicate => bytes.extend_from_within(..),
        }
    }
}

fn edit(files: &mut Files, file: &str, change: impl FnOnce(&mut Vec<u8>)) {
    if let Some(bytes) = files.get_mut(file) {
        change(Arc::make_mut(bytes));
    }
}

/// Overwrites the bytes at `offset` with `source`, without growing the file.
fn overwrite(files: &mut Files, file: &str, offset: usize, source: &[u8]) {
    edit(files, file, |bytes| {
        let length = source.len().min(bytes.len().saturating_sub(offset));
        bytes[offset..offset + length].copy_from_slice(&source[..length]);
    });
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
