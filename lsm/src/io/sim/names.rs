//! The namespace of the simulated disk: directories, their entries, and changes to those entries.

use super::state::errno;
use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};

/// An inode number. Directory entries refer to it, and it is never reused.
pub(super) type FileId = u64;

/// Removes `.` components, so that equivalent spellings of a path find the same file.
pub(super) fn normalize(path: &Path) -> PathBuf {
    path.components().filter(|component| *component != Component::CurDir).collect()
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new(""))
}

fn name(path: &Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// A change to directory entries, which `sync_directory` makes durable.
#[derive(Clone, Debug)]
pub(super) enum NameChange {
    /// Adds an entry for a new file, or a hard link to an existing one.
    Create {
        path: PathBuf,
        file: FileId,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
        file: FileId,
    },
    Unlink {
        path: PathBuf,
        file: FileId,
    },
}

impl NameChange {
    pub(super) fn file(&self) -> FileId {
        match self {
            NameChange::Create { file, .. }
            | NameChange::Rename { file, .. }
            | NameChange::Unlink { file, .. } => *file,
        }
    }

    /// Returns true if `sync_directory(directory)` makes this change durable. A rename across
    /// directories is a single journal entry, so syncing either directory covers it.
    pub(super) fn is_synced_by(&self, directory: &Path) -> bool {
        match self {
            NameChange::Create { path, .. } | NameChange::Unlink { path, .. } => {
                parent(path) == directory
            }
            NameChange::Rename { from, to, .. } => {
                parent(from) == directory || parent(to) == directory
            }
        }
    }
}

/// All directories and their entries.
#[derive(Clone, Debug)]
pub(super) struct Namespace {
    directories: BTreeMap<PathBuf, BTreeMap<String, FileId>>,
}

impl Namespace {
    /// Creates a namespace that contains only the root and the working directory for relative
    /// paths.
    pub(super) fn new() -> Namespace {
        let roots = ["", "/"].map(|root| (PathBuf::from(root), BTreeMap::new()));
        Namespace { directories: BTreeMap::from(roots) }
    }

    pub(super) fn create_directory(&mut self, path: &Path) -> io::Result<()> {
        for directory in path.ancestors() {
            let is_file = self
                .directories
                .get(parent(directory))
                .is_some_and(|names| names.contains_key(&name(directory)));
            if is_file {
                return Err(errno(libc::ENOTDIR));
            }
        }
        for directory in path.ancestors() {
            self.directories.entry(directory.to_owned()).or_default();
        }
        Ok(())
    }

    /// Returns the file at `path`, or `Ok(None)` if the directory exists but has no such entry.
    pub(super) fn lookup(&self, path: &Path) -> io::Result<Option<FileId>> {
        if self.directories.contains_key(path) {
            return Err(errno(libc::EISDIR));
        }
        let names = self.directories.get(parent(path)).ok_or_else(|| errno(libc::ENOENT))?;
        Ok(names.get(&name(path)).copied())
    }

    pub(super) fn is_directory(&self, path: &Path) -> bool {
        self.directories.contains_key(path)
    }

    /// Returns the sorted names in a directory.
    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let files = self.directories.get(path).ok_or_else(|| errno(libc::ENOENT))?;
        let subdirectories = self
            .directories
            .keys()
            .filter(|child| child.parent() == Some(path) && !child.as_os_str().is_empty());
        let mut names: Vec<String> =
            files.keys().cloned().chain(subdirectories.map(|d| name(d))).collect();
        names.sort();
        Ok(names)
    }

    /// Applies a change. An entry is removed only if it refers to the file that the change names,
    /// so applying any subset of the changes in order leaves a consistent tree.
    pub(super) fn apply(&mut self, change: &NameChange) {
        match change {
            NameChange::Create { path, file } => self.insert(path, *file),
            NameChange::Unlink { path, file } => self.remove(path, *file),
            NameChange::Rename { to, file, .. } => {
                // Search all directories: if an earlier rename was lost, the file still has an
                // older name.
                for names in self.directories.values_mut() {
                    names.retain(|_, id| id != file);
                }
                self.insert(to, *file);
            }
        }
    }

    pub(super) fn contains(&self, file: FileId) -> bool {
        self.directories.values().any(|names| names.values().any(|id| *id == file))
    }

    pub(super) fn link_count(&self, file: FileId) -> u64 {
        let files = self.directories.values().flat_map(|names| names.values());
        files.filter(|id| **id == file).count() as u64
    }

    /// Iterates over all files and their paths.
    pub(super) fn files(&self) -> impl Iterator<Item = (PathBuf, FileId)> + '_ {
        self.directories.iter().flat_map(|(directory, names)| {
            names.iter().map(move |(name, file)| (directory.join(name), *file))
        })
    }

    fn insert(&mut self, path: &Path, file: FileId) {
        if let Some(names) = self.directories.get_mut(parent(path)) {
            names.insert(name(path), file);
        }
    }

    fn remove(&mut self, path: &Path, file: FileId) {
        if let Some(names) = self.directories.get_mut(parent(path)) {
            let name = name(path);
            if names.get(&name) == Some(&file) {
                names.remove(&name);
            }
        }
    }
}
