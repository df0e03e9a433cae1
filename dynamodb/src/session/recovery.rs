//! Finds the times to which a table can be restored, and its definition for one of them.

use super::context::Session;
use crate::base::archive::{Archive, ReadPurpose, Window};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::schema::{Definition, RestoreState};
use crate::store::catalog::Current;
use crate::store::snapshot::Snapshot;
use chrono::{DateTime, SecondsFormat};
use std::ops::RangeInclusive;
use std::time::Duration;
use treering_replication::base::ids::KeyspaceId;

/// A client's clock may be ahead by this much.
const SKEW_MS_MAX: u64 = 1000;
/// The usual limit on the delay from a time in a definition to its commit.
const COMMIT_DELAY_MS: u64 = 10_000;
/// An error lists this many of the latest windows.
const LISTED_COUNT_MAX: usize = 16;

/// How the running archive protects a table.
pub(crate) struct Coverage {
    pub(crate) keep_ms: u64,
    /// The latest range of restorable times. A new table has none.
    pub(crate) times: Option<RangeInclusive<u64>>,
}

/// The table that has a name now.
struct Live {
    definition: Definition,
    keyspace: KeyspaceId,
    /// It has been active at least since this time. This can be too early, as in an imported
    /// keyspace, so the copy verifies it.
    active_ms: u64,
}

async fn live(session: &Session<'_>, name: &str) -> Result<Option<Live>> {
    let Ok(store) = session.store() else { return Ok(None) };
    Ok(store.catalog.read(name).await?.map(|Current { definition, version, .. }| {
        let committed =
            |time_ms: u64| time_ms.saturating_add(COMMIT_DELAY_MS).min(version.0.div_ceil(1000));
        let active_ms = match definition.restore_state() {
            None => committed(definition.created_ms),
            Some(RestoreState::Complete { since_ms }) => committed(*since_ms),
            Some(_) => u64::MAX,
        };
        Live { definition, keyspace: store.records.keyspace, active_ms }
    }))
}

/// Returns `None` if the archive is not running. The table must exist.
pub(crate) async fn coverage(session: &Session<'_>, name: &str) -> Result<Option<Coverage>> {
    let not_found = || Error::new(ErrorKind::TableNotFound, format!("Table not found: {name}"));
    let live = live(session, name).await?.ok_or_else(not_found)?;
    let Some(archive) = session.stores.host.archive() else { return Ok(None) };
    let window = archive.windows(session.caller.keyspace).pop().filter(|it| it.1 == live.keyspace);
    let times = window.and_then(|(times, _)| {
        // Some SDKs truncate the time of a request to seconds.
        let first_ms = live.active_ms.max(*times.start()).checked_next_multiple_of(1000)?;
        Some(first_ms..=*times.end()).filter(|it| !it.is_empty())
    });
    Ok(archive.keep_ms().map(|keep_ms| Coverage { keep_ms, times }))
}

/// Returns the table that had `name` at a time, and that time, whose default is the latest one. As
/// in DynamoDB, a table that still exists has its current definition.
pub(crate) async fn find_source(
    session: &Session<'_>,
    name: &str,
    requested_ms: Option<u64>,
) -> Result<(Definition, u64)> {
    let archive = session.stores.host.archive().filter(|it| it.keep_ms().is_some());
    let archive = archive.ok_or_else(|| {
        let message = format!(
            "Point in time recovery is not enabled for table '{name}'; enable it for all tables \
             with `treering archive start TARGET`"
        );
        Error::new(ErrorKind::RecoveryUnavailable, message)
    })?;
    let live = live(session, name).await?;
    let (at_ms, keyspace) = select_time(session, archive, requested_ms).await?;
    if let Some(live) = live.as_ref().filter(|it| it.keyspace == keyspace && it.active_ms <= at_ms)
    {
        return Ok((live.definition.clone(), at_ms));
    }
    let names = (session.caller.keyspace, name);
    let mut snapshot = Snapshot::open(archive, names, at_ms, Vec::new(), ReadPurpose::Lookup);
    while snapshot.fetch().await?.is_some() {}
    let absent = format!("Table {name} did not exist at {}", format_time(at_ms));
    let windows = describe(&archive.windows(session.caller.keyspace));
    match (snapshot.finish(), live.map(|it| it.definition)) {
        (Some(old), Some(live)) if old.schema.buckets == live.schema.buckets => Ok((live, at_ms)),
        // An archive that lags must not substitute the predecessor for the latest state of a table.
        (Some(old), live) if live.is_none() || requested_ms.is_some() => Ok((old, at_ms)),
        (_, Some(Definition { created_ms, .. })) => Err(Error::new(
            ErrorKind::InvalidRestoreTime,
            format!("{absent}; it was created at {}, and {windows}", format_time(created_ms)),
        )),
        (_, None) => Err(Error::new(
            ErrorKind::TableNotFound,
            format!("{absent}; a deleted table needs a RestoreDateTime before its deletion"),
        )),
    }
}

/// Returns a restorable time, and the keyspace that had the caller's name then.
async fn select_time(
    session: &Session<'_>,
    archive: &dyn Archive,
    requested_ms: Option<u64>,
) -> Result<(u64, KeyspaceId)> {
    let name = session.caller.keyspace;
    let archived_ms = archive.windows(name).last().map_or(0, |it| *it.0.end());
    let ahead_ms = requested_ms.map_or(0, |it| it.saturating_sub(session.now_ms()));
    if let Ok(store) = session.store()
        && requested_ms.is_none_or(|it| it > archived_ms)
        && ahead_ms <= SKEW_MS_MAX
    {
        tokio::time::sleep(Duration::from_millis(ahead_ms)).await;
        archive.flush(store.records.keyspace).await;
    }
    let windows = archive.windows(name);
    let Some((latest, _)) = windows.last() else {
        let kind =
            session.store().map_or(ErrorKind::TableNotFound, |_| ErrorKind::RecoveryUnavailable);
        let message = format!(
            "The archive has no complete copy of keyspace {name}; see `treering archive status`"
        );
        return Err(Error::new(kind, message));
    };
    let at_ms = requested_ms.unwrap_or(*latest.end());
    windows.iter().rfind(|it| it.0.contains(&at_ms)).map(|it| (at_ms, it.1)).ok_or_else(|| {
        let message = format!("{} is not restorable; {}", format_time(at_ms), describe(&windows));
        Error::new(ErrorKind::InvalidRestoreTime, message)
    })
}

fn describe(windows: &[Window]) -> String {
    let listed = windows[windows.len().saturating_sub(LISTED_COUNT_MAX)..].iter();
    let ranges =
        listed.map(|(it, _)| format!("{} to {}", format_time(*it.start()), format_time(*it.end())));
    format!("the archive covers {}", Vec::from_iter(ranges).join(", and "))
}

fn format_time(time_ms: u64) -> String {
    match i64::try_from(time_ms).ok().and_then(DateTime::from_timestamp_millis) {
        Some(time) => time.to_rfc3339_opts(SecondsFormat::AutoSi, true),
        None => format!("{time_ms} ms after 1970"),
    }
}
