//! Support code for the checks of the repository as a whole.

pub mod imports;

/// Compiles the Rust examples in the manual.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
#[doc = include_str!("../../../docs/clients.md")]
#[doc = include_str!("../../../docs/embedding.md")]
struct Manual;

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the root directory of the repository.
pub fn repository() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).expect("the package is 2 levels below the root").to_owned()
}

/// Returns the sorted paths of the files below `directory` that have one of the `extensions`.
/// Hidden directories and build output are skipped.
pub fn files(directory: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("the directory is readable") {
        let path = entry.expect("the directory is readable").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_dir() {
            if name != "target" && !name.starts_with('.') {
                found.extend(files(&path, extensions));
            }
        } else if extensions.iter().any(|extension| path.extension() == Some(extension.as_ref())) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Reads a text file, and panics with its path if that fails.
pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
