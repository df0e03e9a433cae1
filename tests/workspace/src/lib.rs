//! Support code for the checks of the repository as a whole.

pub mod imports;

/// Compiles the Rust examples in the manual.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
#[doc = include_str!("../../../clients/rust/README.md")]
#[doc = include_str!("../../../lsm/README.md")]
#[doc = include_str!("../../../docs/developing/changes.md")]
#[doc = include_str!("../../../docs/developing/clients.md")]
#[doc = include_str!("../../../docs/developing/embedding.md")]
#[doc = include_str!("../../../docs/developing/transactions.md")]
struct Manual;

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the root directory of the repository.
pub fn repository() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).expect("the package is 2 levels below the root").to_owned()
}

/// Returns the repository's own files that have one of the `extensions`. Other top-level entries,
/// such as a user's data directories and notes, are ignored.
pub fn repository_files(extensions: &[&str]) -> Vec<PathBuf> {
    let directories = "archive autoscaler bench cli clients console dataplane deploy docs \
        dynamodb examples fuzz lsm meta replication server status support tests tool";
    let root = repository();
    let top_level = ["CHANGELOG.md", "CONTRIBUTING.md", "Cargo.toml", "README.md", "clippy.toml"];
    let top_level = top_level.iter().map(|name| root.join(name));
    let nested = directories.split(' ').flat_map(|name| files(&root.join(name), extensions));
    top_level.filter(|path| has_extension(path, extensions)).chain(nested).collect()
}

/// Returns the sorted paths of the files below `directory` that have one of the `extensions`.
/// Hidden directories, build output and symbolic links to directories are skipped.
pub fn files(directory: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("the directory is readable") {
        let path = entry.expect("the directory is readable").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_dir() {
            if name != "target" && !name.starts_with('.') && !path.is_symlink() {
                found.extend(files(&path, extensions));
            }
        } else if has_extension(&path, extensions) {
            found.push(path);
        }
    }
    found.sort();
    found
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    extensions.iter().any(|extension| path.extension() == Some(extension.as_ref()))
}

/// Reads a text file, and panics with its path if that fails.
pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
