//! Takes over the catalog, and commits new ones until another writer does.

use super::base::Bases;
use super::context::{Context, POLL_INTERVAL};
use super::dispatcher::Dispatcher;
use super::draft::Draft;
use super::errors::Source;
use super::holds::Holds;
use super::log::Log;
use super::scope::Scope;
use super::sweep;
use crate::base::error::{ErrorKind, Result};
use crate::base::random_id;
use crate::format::catalog::{Catalog, Keyspace};
use crate::format::definition::Definition;
use crate::format::file::catalog_name;
use crate::format::windows::KeyspaceReport;
use crate::repository::{Repository, catalogs, to_json};
use std::convert::Infallible;
use tokio::time::{sleep, timeout};

/// The commits of this many earlier sessions may still take effect.
const STAMP_COUNT_MAX: usize = 64;
const COMMITS_PER_ROUND_MAX: u32 = 15;
/// The limits of the report in the metadata log.
const DROPPED_COUNT_MAX: usize = 64;
const WINDOW_COUNT_MAX: usize = 16;

struct Session<'a> {
    id: u64,
    context: &'a Context<'a>,
    holds: &'a Holds,
    draft: Draft,
    dispatcher: Dispatcher<'a>,
}

pub(super) async fn run(context: &Context<'_>, holds: &Holds) -> Result<Infallible> {
    let id = random_id();
    let draft = Draft::new(take_over(context, id).await?);
    draft.with(|catalog| {
        if catalog.run_id != context.run_id {
            catalog.keyspaces.values_mut().for_each(Keyspace::close_chain);
            (catalog.clock_ms, catalog.swept_ms) = (context.host.now_ms(), 0);
        }
        (catalog.archive_id, catalog.run_id) = (context.archive_id, context.run_id);
        catalog.keep_ms = context.settings.keep_ms;
    });
    if draft.committed().run_id == context.run_id {
        draft.resume(&context.host.keyspaces(), context.host.now_ms());
    }
    let session = Session { id, context, holds, draft, dispatcher: Dispatcher::new(context) };
    let Session { draft, dispatcher, .. } = &session;
    let keyspaces = context.for_each_keyspace(
        |existing| draft.observe(existing, context.host.now_ms()),
        |keyspace, definition| session.archive(keyspace, definition),
    );
    tokio::select! {
        biased;
        never = keyspaces => Ok(never),
        result = session.keep_committing() => result,
        never = sweep::run(context, draft) => Ok(never),
        never = dispatcher.watch(|| draft.committed().sequence) => Ok(never),
    }
}

/// Returns the current catalog if this cluster has written it. The first stamp is the session's ID.
///
/// A cluster that runs from a copy of the disks has the same ID but another history. It must
/// neither continue the logs nor delete files.
async fn take_over(context: &Context<'_>, id: u64) -> Result<Catalog> {
    let repository = context.checked_repository().await?;
    // No earlier session can get a further stamp after this.
    context.update(None, |record| record.session_id = id).await?;
    let (record, (catalog, errors)) = (context.host.record(), catalogs::load(&repository).await?);
    if !record.is_new && !record.stamps.contains(&catalog.stamp) {
        let cause = match errors.first() {
            Some(error) => error.to_string(),
            None => format!(
                "{} was changed by another copy of this cluster, or the target or the cluster has \
                 returned to an earlier state, as after a recovery",
                repository.store.describe("")
            ),
        };
        return Err(ErrorKind::Invalid.with_message(format!(
            "{cause}; run `treering archive stop --force`, and then `start` in the cluster that \
             owns it"
        )));
    }
    let others = record.stamps.iter().copied().filter(|stamp| *stamp != catalog.stamp);
    let stamps =
        Vec::from_iter([id, catalog.stamp].into_iter().chain(others).take(STAMP_COUNT_MAX));
    context.update(Some(id), |record| record.stamps.clone_from(&stamps)).await?;
    Ok(catalog)
}

fn limited_reports(catalog: &Catalog) -> Vec<KeyspaceReport> {
    let mut reports = catalog.reports();
    tiny_sort::stable::sort_by_key(&mut reports, |it| {
        it.is_dropped.then_some(std::cmp::Reverse(it.protected_ms))
    });
    reports.truncate(reports.partition_point(|it| !it.is_dropped) + DROPPED_COUNT_MAX);
    for KeyspaceReport { windows, .. } in &mut reports {
        windows.drain(..windows.len().saturating_sub(WINDOW_COUNT_MAX));
    }
    reports
}

impl Session<'_> {
    /// Builds the chains of a keyspace.
    async fn archive(&self, keyspace: u32, definition: Definition) {
        let Session { context, holds, ref draft, ref dispatcher, .. } = *self;
        let definition = &definition;
        let scope = Scope { context, holds, draft, dispatcher, keyspace, definition };
        let (log, bases) = (Log(scope), Bases(scope));
        loop {
            log.open_chain().await;
            let damage = async {
                while !draft.damaged.borrow_mut().remove(&keyspace) {
                    sleep(context.settings.round()).await;
                }
                ErrorKind::Missing.with_message("a file is missing or corrupt")
            };
            let cause = tokio::select! {
                biased;
                error = log.run(), if definition.is_raft() => error,
                error = bases.run() => error,
                error = damage => error,
            };
            let (name, cause) = (&definition.name, cause.message);
            tracing::warn!(keyspace = name, cause, "the archive has a hole, and starts a new base");
            draft.keyspace(keyspace, Keyspace::close_chain);
            context.pause().await;
        }
    }

    async fn keep_committing(&self) -> Result<Infallible> {
        let (context, round, mut stamp) = (self.context, self.context.settings.round(), self.id);
        let mut writer = catalogs::Writer::default();
        loop {
            let now_ms = context.host.now_ms();
            let catalog = self.draft.next(stamp, now_ms);
            let is_versioned = self.commit(&mut writer, &catalog).await?.store.is_versioned();
            if context.errors.has_lasted(Source::Catalog, round) {
                // The outage explains these errors. One with another cause occurs again.
                context
                    .errors
                    .retain(|it| !matches!(it, Source::Log(_) | Source::Base(_) | Source::Node(_)));
            }
            context.errors.clear(Source::Catalog);
            stamp = random_id();
            let publishing = context.update(Some(self.id), |record| {
                (record.stamps, record.is_new) = (vec![stamp, catalog.stamp], false);
                record.report.keyspaces = limited_reports(&catalog);
                (record.report.committed_ms, record.report.is_versioned) = (now_ms, is_versioned);
                record.report.errors = context.lasting_errors();
            });
            publishing.await?;
            self.holds.on_commit(&catalog);
            self.draft.on_commit(catalog);
            sleep(round / COMMITS_PER_ROUND_MAX).await;
            if timeout(round, self.draft.changed.notified()).await.is_ok() {
                // The other keyspaces are about to finish the same round.
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Retries while the target fails, so that the uploads since the last commit are not lost.
    async fn commit(&self, writer: &mut catalogs::Writer, catalog: &Catalog) -> Result<Repository> {
        let (context, sequence) = (self.context, catalog.sequence);
        let mut sealed = None;
        loop {
            let attempt = async {
                let repository = context.checked_repository().await?;
                let sealed = sealed.get_or_insert_with(|| {
                    repository.seal(&catalog_name(sequence), &to_json(catalog))
                });
                let is_committed = writer.commit(&repository, sequence, sealed.clone()?).await?;
                Result::Ok(is_committed.then_some(repository))
            };
            match attempt.await {
                Ok(Some(repository)) => return Ok(repository),
                Ok(None) => {
                    let message = "another node has written the catalog";
                    return Err(ErrorKind::Unavailable.with_message(message));
                }
                Err(error) => context.errors.set(Source::Catalog, &error),
            }
            context.pause().await;
        }
    }
}
