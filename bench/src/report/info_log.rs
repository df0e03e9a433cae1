//! Writes the program's version and commit to the `LOG` file in the database directory.
//!
//! RocksDB writes its info log under this name, and scripts such as its `tools/benchmark.sh` read
//! the version and commit from it. The labels used here must match what they search for. The
//! storage engine ignores the file's contents.

use crate::report::local_time;
use std::io::Write;
use std::path::Path;

/// Appends the version and commit lines to `LOG` in `directory`.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn write(directory: &Path) -> Result<(), String> {
    let path = directory.join(treering_lsm::file::name::LOG);
    let io_error = |error: std::io::Error| format!("{}: {error}", path.display());
    let mut file =
        std::fs::OpenOptions::new().create(true).append(true).open(&path).map_err(io_error)?;
    file.write_all(text().as_bytes()).map_err(io_error)
}

fn text() -> String {
    let (timestamp, process_id) = (local_time::timestamp(), std::process::id());
    let version = env!("CARGO_PKG_VERSION");
    let commit = env!("TREERING_COMMIT");
    format!(
        "{timestamp}{process_id} RocksDB version: treering-{version}\n\
         {timestamp}{process_id} Git sha {commit}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_and_commit_are_in_fifth_field() {
        let text = text();
        for (line, label) in text.lines().zip(["RocksDB version:", "Git sha"]) {
            assert!(line.contains(label), "{line}");
            let fifth = line.split_whitespace().nth(4);
            assert!(fifth.is_some_and(|field| !field.is_empty()), "{line}");
        }
    }
}
