//! An archive at one point in time as the source of a restore.

use super::report::Findings;
use super::source::{Contents, Moment, Source, Visitor};
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::output;
use crate::base::system::wall_ms;
use crate::options::storage::StorageFlags;
use indicatif::ProgressBar;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use treering_archive::base::span::Span;
use treering_archive::base::time::format_time;
use treering_archive::restore::{Archive, Point, ReadOptions};
use treering_archive::storage::{Location, Store};
use treering_archive::{ErrorKind, Key, KeyspaceReport};
use treering_client::proto::ArchiveStatus;

/// A restore waits for a time that is at most this far past the end of a window.
const AHEAD_MS_MAX: u64 = 30_000;
/// A window whose end is older has missed 2 rounds of uploads, and counts as no longer growing.
const IDLE_MS_MAX: u64 = 45_000;
/// Limits the wait even if the clock of this machine is behind.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The windows of healthy keyspaces end within this time of each other.
const SPREAD_MS_MAX: u64 = 60_000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An archive from which no time is selected yet.
pub(super) struct OpenArchive {
    location: Location,
    store: Arc<dyn Store>,
    key: Option<Key>,
    archive: Archive,
    /// The doubts about the last selection.
    pub(super) findings: Findings,
}

/// Returns whether the windows that end before `at_ms` are all about to include it.
fn is_imminent(keyspaces: &[KeyspaceReport], name: Option<&str>, at_ms: u64, now_ms: u64) -> bool {
    let live = keyspaces.iter().filter(|it| !it.is_dropped);
    let selected = live.filter(|it| name.is_none_or(|name| it.name == name));
    selected.filter_map(|it| Some(it.windows.last()?.last_ms)).min().is_some_and(|end_ms| {
        (1..=AHEAD_MS_MAX).contains(&at_ms.saturating_sub(end_ms))
            && now_ms.saturating_sub(end_ms) <= IDLE_MS_MAX
    })
}

/// Describes the data of an existing keyspace that is newer than the `selected` points.
fn newer_data(keyspace: &KeyspaceReport, selected: &[Contents]) -> Option<String> {
    let KeyspaceReport { name, windows, is_dropped: false, .. } = keyspace else { return None };
    let Some(window) = windows.last() else {
        return Some(format!("keyspace {name:?} is omitted, because it has no complete base"));
    };
    let is_selected = |it: &&Contents| it.definition.id == Some(keyspace.id);
    let outcome = match selected.iter().find(is_selected).and_then(|it| it.moment) {
        Some(moment) if window.last_ms.saturating_sub(moment.at_ms) <= SPREAD_MS_MAX => {
            return None;
        }
        Some(moment) => format!("restored {moment}"),
        None => "omitted".to_owned(),
    };
    Some(format!(
        "keyspace {name:?} is {outcome}, because the window of another ends earlier; --keyspace \
         restores it as of {}",
        format_time(window.last_ms)
    ))
}

fn moment_of(point: &Point) -> Moment {
    Moment { at_ms: point.at_ms, scanned: point.scanned }
}

impl OpenArchive {
    /// Returns `None` if `location` holds no archive.
    pub(super) async fn open(location: Location, flags: &StorageFlags) -> Result<Option<Self>> {
        let (store, key) = (flags.store(&location)?, flags.key()?);
        let archive = Archive::open(Arc::clone(&store), key.clone()).await?;
        Ok(archive.map(|archive| OpenArchive {
            location,
            store,
            key,
            archive,
            findings: Findings::default(),
        }))
    }

    pub(super) fn identity(&self) -> String {
        format!("archive {:016x}", self.archive.id())
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        self.archive.warnings().iter().map(ToString::to_string).collect()
    }

    async fn reload(&mut self) -> treering_archive::Result<()> {
        let archive = Archive::open(Arc::clone(&self.store), self.key.clone()).await?;
        let deleted = || ErrorKind::Invalid.with_message(format!("{} was deleted", self.location));
        self.archive = archive.filter(|it| it.id() == self.archive.id()).ok_or_else(deleted)?;
        Ok(())
    }

    /// Selects the keyspace `name`, or all, at a time. Waits for a time that is about to be
    /// uploaded, unless the `status` from a cluster shows that this archive has stopped.
    pub(super) async fn select(
        &mut self,
        name: Option<&str>,
        at_ms: Option<u64>,
        status: Option<&ArchiveStatus>,
    ) -> treering_archive::Result<Arc<dyn Source>> {
        let target = self.location.to_string();
        let has_stopped = status.is_some_and(|it| !it.is_running && it.target == target);
        let (started, mut is_announced) = (Instant::now(), false);
        while let Some(at_ms) = at_ms
            && !has_stopped
            && started.elapsed() < WAIT_TIMEOUT
            && is_imminent(&self.archive.keyspaces(), name, at_ms, wall_ms())
        {
            if !std::mem::replace(&mut is_announced, true) {
                let time = format_time(at_ms);
                output::print_stderr(&format!("waiting for the archive to reach {time}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            self.reload().await?;
        }
        let points = self.archive.points(name, at_ms).await?;
        let shifted = points.iter().filter(|point| point.is_shifted).map(|point| {
            format!(
                "the versions of keyspace {:?} were ahead of the time, so it can also have later \
                 writes, up to the next upload of the archive",
                point.definition.name
            )
        });
        self.findings = Findings {
            warnings: self.warnings().into_iter().chain(shifted).collect(),
            losses: points.iter().filter_map(|point| point.loss.clone()).collect(),
        };
        Ok(self.source(points))
    }

    /// Returns the latest time before `at_ms` that does not need the bad file of `error`.
    pub(super) async fn last_intact_ms(
        &self,
        name: Option<&str>,
        at_ms: Option<u64>,
        error: &CommandError,
    ) -> Option<u64> {
        // If this fails too, the first error is reported.
        self.archive.last_intact_ms(name, at_ms, &error.message).await.ok().flatten()
    }

    /// Describes what the latest time that all keyspaces have in common leaves out.
    pub(super) fn newer_data(&self, selected: &[Contents]) -> Vec<String> {
        self.archive.keyspaces().iter().filter_map(|it| newer_data(it, selected)).collect()
    }

    /// Selects the latest point of each existing keyspace that has one. Fails if none has.
    pub(super) async fn select_each_latest(&self) -> Result<Arc<dyn Source>> {
        let (keyspaces, mut points) = (self.archive.keyspaces(), Vec::new());
        for keyspace in keyspaces.iter().filter(|it| !it.is_dropped && !it.windows.is_empty()) {
            points.extend(self.archive.points(Some(&keyspace.name), None).await?);
        }
        if points.is_empty() {
            points = self.archive.points(None, None).await?;
        }
        Ok(self.source(points))
    }

    /// Selects the points of an earlier run, also if they have left the window but not been pruned.
    pub(super) async fn select_again(
        mut self,
        moments: impl Iterator<Item = (&str, Moment)>,
    ) -> Result<Arc<dyn Source>> {
        self.archive = self.archive.including_expired();
        let mut points = Vec::new();
        for (name, moment) in moments {
            let point = self.archive.points(Some(name), Some(moment.at_ms)).await?.pop();
            points.push(point.filter(|it| moment_of(it) == moment).ok_or_else(|| {
                Exit::Failed.with_message(format!("the archive no longer has {name:?} {moment}"))
            })?);
        }
        Ok(self.source(points))
    }

    fn source(&self, points: Vec<Point>) -> Arc<dyn Source> {
        Arc::new(Points { identity: self.identity(), points, runtime: Handle::current() })
    }

    /// Reads the files of all points of the keyspace `name`, or of all keyspaces. Returns a message
    /// for each missing or corrupt one.
    pub(super) async fn bad_files(
        &mut self,
        name: Option<&str>,
        bar: &ProgressBar,
    ) -> Result<Vec<String>> {
        let mut messages = Vec::new();
        let report = |result: treering_archive::Result<u64>| match result {
            Ok(bytes) => bar.inc(bytes),
            Err(error) => messages.push(error.message),
        };
        self.archive.verify(name, report).await?;
        if messages.is_empty() {
            // The cluster may have pruned the points of the catalog meanwhile.
            self.reload().await?;
        }
        Ok(messages)
    }
}

struct Points {
    identity: String,
    points: Vec<Point>,
    runtime: Handle,
}

impl Points {
    fn read_span(&self, keyspace: &str, span: Span, visit: &mut Visitor<'_>) -> Result<()> {
        let point = self.points.iter().find(|it| it.definition.name == keyspace);
        let point = point.expect("the caller reads only the listed keyspaces");
        let mut options = ReadOptions::default();
        options.spans = vec![span];
        point.entries(&self.runtime, options)?.try_for_each(|entry| visit(entry?.1))
    }
}

impl Source for Points {
    fn identity(&self) -> String {
        self.identity.clone()
    }

    fn keyspaces(&self) -> Result<Vec<Contents>> {
        let describe = |point: &Point| Contents {
            moment: Some(moment_of(point)),
            ..Contents::new(point.definition.clone())
        };
        Ok(self.points.iter().map(describe).collect())
    }

    fn read(&self, keyspace: &str, _: Option<u64>, visit: &mut Visitor<'_>) -> Result<()> {
        self.read_span(keyspace, Span::default(), visit)
    }

    fn read_after(
        &self,
        keyspace: &str,
        _: Option<u64>,
        after: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        self.read_span(keyspace, Span::new([after, &[0]].concat().into(), None), visit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn default_time_reports_keyspaces_that_it_omits_or_rolls_back() {
        let mut contents = Contents::new(Default::default());
        contents.definition.id = Some(1);
        contents.moment = Some(Moment { at_ms: 0, scanned: None });
        let describe = |id: u32, last_ms: Option<u64>, is_dropped: bool| {
            let windows = Vec::from_iter(last_ms.map(|it| json!({"first_ms": 0, "last_ms": it})));
            let report = json!({"id": id, "is_dropped": is_dropped, "windows": windows});
            newer_data(&serde_json::from_value(report).unwrap(), std::slice::from_ref(&contents))
        };
        assert_eq!([describe(1, Some(60_000), false), describe(2, Some(1), true)], [None, None]);
        assert!(describe(1, Some(60_001), false).unwrap().contains("is restored as of 1970"));
        assert!(describe(2, Some(1), false).unwrap().contains("is omitted"));
        assert!(describe(2, None, false).unwrap().contains("no complete base"));
    }

    #[test]
    fn restore_waits_only_just_past_a_growing_window() {
        let keyspace = |(name, last_ms, is_dropped): (&str, u64, bool)| {
            let windows = [json!({"first_ms": 0, "last_ms": last_ms})];
            let report = json!({"name": name, "is_dropped": is_dropped, "windows": windows});
            serde_json::from_value::<KeyspaceReport>(report).unwrap()
        };
        let keyspaces = [("live", 100_000, false), ("dropped", 99_000, true), ("stuck", 9, false)];
        let keyspaces = keyspaces.map(keyspace);
        for (name, at_ms, now_ms, expected) in [
            (Some("live"), 100_000, 110_000, false),
            (Some("live"), 100_001, 110_000, true),
            (Some("live"), 130_000, 145_000, true),
            (Some("live"), 130_001, 145_000, false),
            (Some("live"), 100_001, 145_001, false),
            (Some("dropped"), 100_001, 110_000, false),
            (None, 100_001, 110_000, false),
        ] {
            let waits = is_imminent(&keyspaces, name, at_ms, now_ms);
            assert_eq!(waits, expected, "{name:?} at {at_ms}, now {now_ms}");
        }
        assert!(is_imminent(&keyspaces[..2], None, 130_000, 110_000));
    }
}
