//! Runs measurements in a child process, which isolates their peak memory and CPU time.
//!
//! The parent calls [`run`], which starts this program again with `--child`. The child calls
//! [`serve`], which prints the result as JSON.

use crate::engines::{self, BenchResult};
use crate::{allocator, large, measure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The work of one child process.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Request {
    /// One round of one workload. The result is that of [`measure::run_job`].
    Single(measure::Job),
    /// One round of the large-value suite. The result is that of [`large::run`].
    Large(large::Round),
}

/// Runs `request` in a child process and returns its result.
///
/// # Errors
/// Fails if the child cannot start, exits with an error, or prints invalid JSON.
pub(crate) fn run<T: DeserializeOwned>(request: &Request) -> BenchResult<T> {
    let describe = |error: std::io::Error| format!("failed to start the child process: {error}");
    let text = serde_json::to_string(request).map_err(|error| error.to_string())?;
    // Unlike the program's path, this link stays valid if the program is rebuilt during a run.
    let mut child = std::process::Command::new("/proc/self/exe");
    child.args(["--child", &text]).env_remove(allocator::MIMALLOC_ENV);
    let engine = match request {
        Request::Single(job) => &job.engine,
        Request::Large(round) => &round.engine,
    };
    if engines::is_faster_with_mimalloc(engine) {
        child.env(allocator::MIMALLOC_ENV, "1");
    }
    let output = child.output().map_err(describe)?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{}: {}", output.status, stderr.trim()));
    }
    serde_json::from_str(stdout.trim())
        .map_err(|error| format!("invalid output from the child process: {error}"))
}

/// Runs the JSON `request` in the current process and prints its result.
///
/// # Errors
/// Returns the first engine or system error.
pub(crate) fn serve(request: &str) -> BenchResult<()> {
    let result = match serde_json::from_str(request).map_err(|e| format!("--child: {e}"))? {
        Request::Single(job) => serde_json::to_string(&measure::run_job(&job)?),
        Request::Large(round) => serde_json::to_string(&large::run(&round)?),
    };
    println!("{}", result.map_err(|error| error.to_string())?);
    Ok(())
}
