//! The state that all loops of the coordinator share.

use super::errors::{Errors, Source};
use crate::base::error::{ErrorKind, Result};
use crate::cluster::access::{OpenTarget, update_record};
use crate::cluster::{Host, Record, Settings};
use crate::format::definition::Definition;
use crate::format::shift::Shift;
use crate::repository::Repository;
use crate::worker::task::Destination;
use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How soon a change of the metadata is noticed.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRIES_PER_ROUND: u32 = 5;

pub(super) struct Context<'a> {
    pub(super) host: &'a dyn Host,
    pub(super) settings: Settings,
    pub(super) archive_id: u64,
    pub(super) run_id: u64,
    pub(super) errors: Errors,
    target: OpenTarget,
    shift: Option<(Shift, BTreeSet<u32>)>,
}

impl<'a> Context<'a> {
    pub(super) fn new(host: &'a dyn Host, record: &Record) -> Context<'a> {
        let Record { archive_id, run_id, .. } = *record;
        let (errors, target) = Default::default();
        let (settings, shift) = (record.settings.clone(), record.shift.clone());
        Context { host, settings, archive_id, run_id, errors, target, shift }
    }

    /// Returns the line of a keyspace whose versions are ahead of the time.
    pub(super) fn shift(&self, keyspace: u32) -> Option<Shift> {
        self.shift.as_ref().filter(|it| it.1.contains(&keyspace)).map(|it| it.0)
    }

    pub(super) fn repository(&self) -> Result<Repository> {
        self.target.get(self.host, &self.settings.target)
    }

    /// Like [`Context::repository`], for files whose absence or creation must be trusted.
    pub(super) async fn checked_repository(&self) -> Result<Repository> {
        let repository = self.repository()?;
        repository.check_marker(self.archive_id).await.map(|()| repository)
    }

    pub(super) fn destination(&self, sequence: u64) -> Destination {
        let Settings { target, bandwidth_bytes, .. } = self.settings.clone();
        Destination { target, archive_id: self.archive_id, sequence, bandwidth_bytes }
    }

    /// Waits before a retry.
    pub(super) async fn pause(&self) {
        sleep(self.settings.round() / RETRIES_PER_ROUND).await;
    }

    /// Changes the record, unless this run has ended or a session after `session_id` has begun.
    pub(super) async fn update(
        &self,
        session_id: Option<u64>,
        change: impl Fn(&mut Record),
    ) -> Result<()> {
        update_record(self.host, |record| {
            let is_current = session_id.is_none_or(|id| id == record.session_id);
            if !is_current || !record.is_running || record.run_id != self.run_id {
                return Err(ErrorKind::Unavailable.with_message("the coordinator has changed"));
            }
            change(record);
            Ok(())
        })
        .await
    }

    /// Returns the errors to report. The failure of a node causes brief ones.
    pub(super) fn lasting_errors(&self) -> Vec<String> {
        let (keyspaces, nodes) = (self.host.keyspaces(), self.host.live_nodes());
        self.errors.retain(|source| match source {
            Source::Catalog | Source::Sweep => true,
            Source::Node(id) => nodes.contains(&id),
            Source::Backlog(id) | Source::Hold(id) | Source::Log(id) | Source::Base(id) => {
                keyspaces.contains_key(&id)
            }
        });
        self.errors.lasting(self.settings.round())
    }

    /// Keeps the errors and the backlog in the report current, also while no commit succeeds.
    pub(super) async fn publish(&self, backlog_bytes: impl Fn() -> u64) {
        // The errors of the previous leader stay until this one can have found them.
        sleep(self.settings.round()).await;
        loop {
            self.pause().await;
            let (errors, bytes, record) =
                (self.lasting_errors(), backlog_bytes(), self.host.record());
            if (&errors, bytes) != (&record.report.errors, record.report.backlog_bytes) {
                let change = |it: &mut Record| {
                    (it.report.errors, it.report.backlog_bytes) = (errors.clone(), bytes);
                };
                // The next pass tries again.
                let _ = self.update(None, change).await;
            }
        }
    }

    /// Runs `work` for each keyspace, from its creation until it is dropped, and restarts it after
    /// a split. `observe` receives all keyspaces before any work starts or continues.
    pub(super) async fn for_each_keyspace<F: Future<Output = ()>>(
        &self,
        observe: impl Fn(&BTreeMap<u32, Definition>),
        work: impl Fn(u32, Definition) -> F,
    ) -> Infallible {
        let (mut running, mut handles) =
            (FuturesUnordered::new(), BTreeMap::<_, AbortHandle>::new());
        loop {
            let keyspaces = self.host.keyspaces();
            let is_current = |(id, count)| keyspaces.get(&id).is_some_and(|it| it.tablets == count);
            for (&(id, _), handle) in handles.iter().filter(|it| !is_current(*it.0)) {
                handle.abort();
                // A split fails the requests in flight. An error with another cause occurs again.
                for source in [Source::Hold(id), Source::Log(id), Source::Base(id)] {
                    self.errors.clear(source);
                }
            }
            handles.retain(|_, handle| !handle.is_aborted());
            observe(&keyspaces);
            for (id, definition) in keyspaces {
                handles.entry((id, definition.tablets)).or_insert_with(|| {
                    let (future, handle) = abortable(work(id, definition));
                    running.push(future);
                    handle
                });
            }
            let working = async {
                while running.next().await.is_some() {}
                std::future::pending::<Infallible>().await
            };
            let Err(_) = timeout(POLL_INTERVAL, working).await;
        }
    }
}
