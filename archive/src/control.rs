//! Starts, flushes and stops the archive, on any node.

use crate::base::error::{ErrorKind, Result};
use crate::base::random_id;
use crate::base::time::{AHEAD_MS_MAX, format_time};
use crate::cluster::access::{open, update_record};
use crate::cluster::{Host, Record, Report, Settings};
use crate::format::catalog::{GRACE_DIVISOR, Marker};
use crate::format::file::MARKER;
use crate::format::window::Window;
use crate::format::windows::KeyspaceReport;
use crate::repository::{Repository, catalogs, to_json};
use crate::worker::task::{Destination, Task};
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use std::time::Duration;

const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// A drop does not wait for an archive that is further behind.
const FLUSHED_LAG_MS_MAX: u64 = 60_000;
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Sweeps spare the files of a test of the target for this many commits. A failed one leaves some.
const CHECK_COMMIT_COUNT: u64 = 16;
/// The most keyspaces that an error names.
const NAME_COUNT_MAX: usize = 8;

/// Starts the archive once every live node has tested the target. If it is running, only changes
/// its settings, which also works during an outage.
pub async fn start(host: &dyn Host, settings: Settings) -> Result<()> {
    settings.check()?;
    let check_target = |record: &Record, archive_id: Option<u64>| {
        let is_same = record.settings.target == settings.target
            && archive_id.is_none_or(|id| id == record.archive_id);
        if is_same || !record.is_running {
            return Ok(());
        }
        Err(ErrorKind::Invalid.with_message(format!(
            "the cluster already has an archive at {}; run `treering archive stop` first",
            record.settings.target
        )))
    };
    // This brings the node up to date, and fails if the cluster cannot store a record.
    update_record(host, |_| Ok(())).await?;
    let current = host.record();
    check_target(&current, None)?;
    let (archive_id, is_versioned) = match current.is_running {
        true => (current.archive_id, current.report.is_versioned),
        false => prepare(host, &settings).await?,
    };
    update_record(host, |record| {
        check_target(record, Some(archive_id))?;
        if !record.is_running {
            *record = Record {
                revision: record.revision,
                is_running: true,
                report: Report { committed_ms: host.now_ms(), is_versioned, ..Report::default() },
                archive_id,
                run_id: random_id(),
                hold_id: record.hold_id.or(Some(random_id())),
                is_new: true,
                ..Record::default()
            };
        }
        record.settings = settings.clone();
        Ok(())
    })
    .await
}

/// Claims the target and has every live node test it. Returns the ID of its archive, and whether it
/// has versioning.
async fn prepare(host: &dyn Host, settings: &Settings) -> Result<(u64, bool)> {
    let repository = open(host, &settings.target)?;
    let (archive_id, is_new) = claim(host, &repository).await?;
    let checks = async {
        let (target, bandwidth_bytes) = (settings.target.clone(), settings.bandwidth_bytes);
        let last = catalogs::list(&repository).await?.first().copied().unwrap_or(0);
        let sequence = last + CHECK_COMMIT_COUNT;
        let task = Task::Check(Destination { target, archive_id, sequence, bandwidth_bytes });
        let check = async |node| {
            let timeout = format!("node {node}: its test of the target has timed out");
            let result = tokio::time::timeout(CHECK_TIMEOUT, task.send::<()>(host, node)).await;
            result.unwrap_or(Err(ErrorKind::Unavailable.with_message(timeout)))
        };
        try_join_all(host.live_nodes().into_iter().map(check)).await
    };
    let Err(error) = checks.await else { return Ok((archive_id, repository.store.is_versioned())) };
    // The retry may have another key, or come from another cluster.
    if is_new && update_record(host, |_| Ok(())).await.is_ok() && !host.record().is_running {
        // If this fails too, the first error has the cause.
        let _ = repository.store.delete(vec![MARKER.into()]).await;
    }
    Err(error)
}

/// Reserves the target for this cluster. Returns the ID of its archive, and whether that is new.
async fn claim(host: &dyn Host, repository: &Repository) -> Result<(u64, bool)> {
    let archive_id = random_id();
    let ((cluster_id, cluster), store) = (host.cluster(), &repository.store);
    let refuse = |problem: &str| {
        let message = format!("{} {problem}; choose another path or prefix", store.describe(""));
        Err(ErrorKind::Invalid.with_message(message))
    };
    let marker: Marker = match repository.read_json(MARKER).await {
        Err(error) if error.kind == ErrorKind::Missing => {
            let first = store.list("").try_next().await?;
            if first.is_some_and(|it| it.0 != MARKER)
                || catalogs::load(repository).await?.0.sequence > 0
            {
                return refuse("has other files");
            }
            let marker = Marker { archive_id, cluster_id, cluster };
            store.create(MARKER, repository.seal(MARKER, &to_json(&marker))?).await?;
            repository.read_json(MARKER).await?
        }
        marker => marker?,
    };
    match marker.cluster_id == cluster_id {
        true => Ok((marker.archive_id, marker.archive_id == archive_id)),
        false => refuse(&format!("holds the archive of another cluster ({:?})", marker.cluster)),
    }
}

/// Describes the points of the `keyspaces` that a retention of `keep_ms` deletes at once.
pub fn expiring(keyspaces: &[KeyspaceReport], keep_ms: u64, now_ms: u64) -> Option<String> {
    let windows = || keyspaces.iter().flat_map(|it| &it.windows);
    let first_ms = windows().map(|it| it.first_ms).min()?;
    let last_ms = windows().map(|it| it.last_ms).max()?.min(now_ms.saturating_sub(keep_ms));
    (first_ms + keep_ms / GRACE_DIVISOR < now_ms.saturating_sub(keep_ms)).then(|| {
        let period = Window { first_ms, last_ms };
        format!("the points from {period} are older than --keep, and will be deleted")
    })
}

/// Waits for up to 10 s until the present can be restored, in one raft keyspace or in all. Returns
/// false if it cannot. Returns true at once if the archive is not running.
pub async fn flush(host: &dyn Host, keyspace: Option<u32>) -> bool {
    try_flush(host, keyspace).await.is_empty()
}

/// Archives the last changes of a keyspace that is about to be dropped. Describes the data that the
/// archive then lacks, if there may be any.
pub async fn flush_before_drop(host: &dyn Host, keyspace: u32, name: &str) -> Option<String> {
    let protected_ms = |record: &Record| {
        let report = record.report.keyspaces.iter().find(|it| it.id == keyspace);
        report.filter(|it| !it.windows.is_empty()).map(|it| it.protected_ms)
    };
    let record = host.record();
    let lag_ms =
        host.now_ms().abs_diff(protected_ms(&record).unwrap_or(record.report.committed_ms));
    let has_log =
        record.is_running && host.keyspaces().get(&keyspace).is_some_and(|it| it.is_raft());
    if has_log && lag_ms <= FLUSHED_LAG_MS_MAX && flush(host, Some(keyspace)).await {
        return None;
    }
    let period = protected_ms(&host.record()).map(|it| format!(" after {}", format_time(it)));
    Some(format!(
        "no archive has the writes to keyspace {name:?}{}, so only another backup can restore them",
        period.unwrap_or_default()
    ))
}

/// Returns the name and the protected time of each raft keyspace that has not reached `now_ms`.
fn unflushed(host: &dyn Host, keyspace: Option<u32>, now_ms: u64) -> Vec<(String, u64)> {
    let (record, present) = (host.record(), now_ms..=host.now_ms() + AHEAD_MS_MAX);
    let behind = host.keyspaces().into_iter().filter_map(|(id, definition)| {
        if !record.is_running || !definition.is_raft() || keyspace.is_some_and(|it| it != id) {
            return None;
        }
        let report = record.report.keyspaces.iter().find(|it| it.id == id);
        let protected_ms = report.map_or(0, |it| it.protected_ms);
        (!present.contains(&protected_ms)).then_some((definition.name, protected_ms))
    });
    behind.collect()
}

/// Like [`flush`], but returns the keyspaces that remain [`unflushed`].
async fn try_flush(host: &dyn Host, keyspace: Option<u32>) -> Vec<(String, u64)> {
    let now_ms = host.now_ms() + 1;
    let is_done = || unflushed(host, keyspace, now_ms).is_empty();
    let flushing = async {
        let request = |record: &mut Record| {
            record.flush_ms = record.flush_ms.max(now_ms);
            Ok(())
        };
        // After an error, the next round may still come in time.
        let _ = update_record(host, request).await;
        while !is_done() {
            tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
        }
    };
    match is_done() || tokio::time::timeout(FLUSH_TIMEOUT, flushing).await.is_ok() {
        true => Vec::new(),
        false => unflushed(host, keyspace, now_ms),
    }
}

/// Stops the archive, and leaves its files. Returns the result of a last [`flush`].
///
/// If that fails, the archive keeps running and the error is `Invalid`, unless `is_forced`.
pub async fn stop(host: &dyn Host, is_forced: bool) -> Result<bool> {
    let behind = try_flush(host, None).await;
    if !behind.is_empty() && !is_forced {
        let describe = |(name, protected_ms): &(String, u64)| match protected_ms {
            0 => format!("all of {name:?}"),
            _ => format!("{name:?} after {}", format_time(*protected_ms)),
        };
        let mut losses = Vec::from_iter(behind.iter().take(NAME_COUNT_MAX).map(describe));
        if behind.len() > NAME_COUNT_MAX {
            losses.push(format!("and {} more", behind.len() - NAME_COUNT_MAX));
        }
        return Err(ErrorKind::Invalid.with_message(format!(
            "the archive still runs, because its last changes were not uploaded within {} s. It \
             would lack {}; see `treering archive status` and retry, or pass --force",
            FLUSH_TIMEOUT.as_secs(),
            losses.join(", ")
        )));
    }
    update_record(host, |record| {
        (record.is_running, record.session_id, record.report.backlog_bytes) = (false, 0, 0);
        record.report.keyspaces.iter_mut().for_each(|it| it.pending_percent = None);
        Ok(())
    })
    .await?;
    Ok(behind.is_empty())
}
