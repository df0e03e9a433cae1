//! Writes `--report_file`, a CSV file with the number of operations completed in each interval. A
//! dedicated thread writes it while a benchmark runs.

use crate::report::thread_stats::SharedCount;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Creates the file and writes its header line.
///
/// # Errors
/// Returns a one-line message with the path and the I/O error.
pub(crate) fn create(path: &Path) -> Result<File, String> {
    let to_message = |error| format!("--report_file={}: {error}", path.display());
    let mut file = File::create(path).map_err(to_message)?;
    file.write_all(b"secs_elapsed,interval_qps\n").map_err(to_message)?;
    Ok(file)
}

/// Writes one line per `interval` until the sender of `stop` is dropped.
pub(crate) fn report(
    mut file: File,
    interval: Duration,
    counts: &[SharedCount],
    stop: &Receiver<()>,
) {
    let start = Instant::now();
    let mut previous_total = 0;
    while stop.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
        let total: u64 = counts.iter().map(|count| count.0.load(Ordering::Relaxed)).sum();
        let seconds = start.elapsed().as_secs_f64().round();
        if let Err(error) = writeln!(file, "{seconds},{}", total - previous_total) {
            eprintln!("cannot write the report file: {error}; continuing without it");
            break;
        }
        previous_total = total;
    }
}
