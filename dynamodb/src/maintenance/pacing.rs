//! Repeats a background job, and keeps its search for work cheap.

use crate::base::error::Result;
use crate::base::host::Host;
use futures_util::{StreamExt, stream};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A job pauses for this many times as long as its search for work took.
const PAUSE_FACTOR: u32 = 50;
/// The time of a search is mostly not CPU time if it is longer than this for each request.
const REQUEST_TIME_MAX: Duration = Duration::from_micros(200);
/// Shorter failures, such as elections, are not logged.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const CONCURRENCY: usize = 8;

/// The result of one round of a job.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Round {
    /// The scans that it made to find work.
    pub(super) search_count: u32,
    /// It has left work that is due, so the next round starts at once.
    pub(super) has_backlog: bool,
}

/// Runs `work` on a few `parts` at a time. It continues after an error, and returns the last.
pub(super) async fn for_each<T, F: Future<Output = Result<()>>>(
    parts: Vec<T>,
    work: impl Fn(T) -> F,
) -> Result<()> {
    let (mut running, mut result) =
        (stream::iter(parts).map(work).buffer_unordered(CONCURRENCY), Ok(()));
    while let Some(ended) = running.next().await {
        result = ended.and(result);
    }
    result
}

pub(super) struct Pacing<'a> {
    host: &'a dyn Host,
    keyspace: &'a str,
    job: &'static str,
    interval: Duration,
}

impl<'a> Pacing<'a> {
    pub(super) fn new(
        host: &'a dyn Host,
        keyspace: &'a str,
        job: &'static str,
        interval_ms: u64,
    ) -> Pacing<'a> {
        Pacing { host, keyspace, job, interval: Duration::from_millis(interval_ms) }
    }

    pub(super) async fn repeat<F: Future<Output = Result<Round>>>(self, round: impl Fn() -> F) {
        let (Pacing { host, keyspace, job, interval }, mut failing_since) = (self, None);
        let mut idle_pause = interval;
        loop {
            let start = Instant::now();
            let pause = match round().await {
                Ok(Round { search_count, has_backlog }) => {
                    failing_since = None;
                    let search = start.elapsed().min(REQUEST_TIME_MAX * search_count);
                    idle_pause = interval.max(search * PAUSE_FACTOR);
                    if has_backlog { Duration::from_millis(1) } else { idle_pause }
                }
                Err(error) => {
                    host.report_error(&format!("cannot {job} in {keyspace:?}: {}", error.message));
                    if failing_since.get_or_insert(start).elapsed() >= WARNING_INTERVAL {
                        failing_since = None;
                        tracing::warn!(keyspace, error = error.message, "cannot {job}; retrying");
                    }
                    idle_pause
                }
            };
            sleep(pause).await;
        }
    }
}
