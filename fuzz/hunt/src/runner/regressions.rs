//! Regression seeds. Each seed that has ever failed is stored as a file in `seeds/`, and every test
//! run replays all of them. Only the file name is parsed; the contents are for people.
//!
//! ```text
//! seeds/02-31337.txt      hunt 2 --seed 31337 --n 1
//!                         the failure, and how it was fixed
//! ```

#![allow(
    clippy::disallowed_methods,
    reason = "the test runner's own files do not go through the engine's `Disk`"
)]

use super::suite::{Suite, TestFailure};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// A seed that has failed in the past.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RegressionSeed {
    /// The number of the suite that failed.
    pub suite: u8,
    /// The seed of the failed case.
    pub seed: u64,
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds")
}

/// Saves a failing seed and returns the path of its file. An existing file is left unchanged.
///
/// # Errors
/// Returns an I/O error if the file cannot be written.
pub fn save_regression_seed(
    suite: &Suite,
    seed: u64,
    failure: &TestFailure,
) -> io::Result<PathBuf> {
    fs::create_dir_all(directory())?;
    let path = directory().join(format!("{:02}-{seed}.txt", suite.number));
    if !path.exists() {
        let command = format!("hunt {} --seed {seed} --n 1", suite.number);
        fs::write(&path, format!("{command}\n{failure}\n"))?;
    }
    Ok(path)
}

/// Returns all regression seeds, sorted by suite and seed.
///
/// # Errors
/// Returns an I/O error if the directory cannot be read, or `InvalidData` if a file name does not
/// have the form `SUITE-SEED.txt`.
pub fn regression_seeds() -> io::Result<Vec<RegressionSeed>> {
    let entries = match fs::read_dir(directory()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };
    let mut seeds = Vec::new();
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name == "README.md" {
            continue;
        }
        let parsed = name.strip_suffix(".txt").and_then(|stem| {
            let (suite, seed) = stem.split_once('-')?;
            Some(RegressionSeed { suite: suite.parse().ok()?, seed: seed.parse().ok()? })
        });
        seeds.push(parsed.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("seeds/{name}: expected a name of the form SUITE-SEED.txt"),
            )
        })?);
    }
    seeds.sort_by_key(|entry| (entry.suite, entry.seed));
    Ok(seeds)
}
