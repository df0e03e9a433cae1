//! Deletes the files that no catalog needs, and notices those that are missing.
//!
//! Any committed catalog is a safe basis, however old: see [`Catalog::may_add`].

use super::context::Context;
use super::draft::Draft;
use super::errors::Source;
use crate::base::error::{Error, ErrorKind, Result};
use crate::format::catalog::Catalog;
use crate::format::file::{FILES, File};
use crate::repository::Repository;
use crate::repository::inventory::Inventory;
use futures_util::TryStreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use tokio::time::sleep;

const SWEEPS_PER_RETENTION: u64 = 8;
const INTERVAL_MS_MAX: u64 = 6 * 3_600_000;
/// How often failures double the delay of the next sweep.
const DOUBLING_COUNT_MAX: u32 = 6;
/// The limit of S3's `DeleteObjects`.
const BATCH_COUNT: usize = 1000;

/// The bad files that a sweep has found.
#[derive(Default)]
struct Damage {
    count: usize,
    first: Option<Error>,
    open_chains: BTreeSet<u32>,
}

impl Damage {
    fn add(&mut self, open_chain: Option<u32>, error: impl FnOnce() -> Error) {
        self.count += 1;
        self.first.get_or_insert_with(error);
        self.open_chains.extend(open_chain);
    }
}

pub(super) async fn run(context: &Context<'_>, draft: &Draft) -> Infallible {
    let interval_ms = (context.settings.keep_ms / SWEEPS_PER_RETENTION).min(INTERVAL_MS_MAX);
    let (loaded, mut tried_ms) = (draft.committed().sequence, draft.with(|it| it.swept_ms));
    let (round, mut failure_count, mut blocked) = (context.settings.round(), 0, None);
    let mut may_be_outdated = false;
    loop {
        sleep(round * (1 << failure_count.min(DOUBLING_COUNT_MAX))).await;
        let (now_ms, catalog) = (context.host.now_ms(), draft.committed());
        // The target may be full, and a sweep needs no room. One per catalog frees all that it can.
        if context.errors.has_lasted(Source::Catalog, round) && blocked != Some(catalog.sequence) {
            (blocked, tried_ms) = (Some(catalog.sequence), 0);
        }
        may_be_outdated &= catalog.sequence == loaded;
        if now_ms.abs_diff(tried_ms) < interval_ms || may_be_outdated {
            continue;
        }
        // The commits report an outage. A backoff here would outlast it.
        let Ok(repository) = context.checked_repository().await else { continue };
        let result = sweep(context, &repository, &catalog).await;
        failure_count = if result.is_ok() { 0 } else { failure_count + 1 };
        match result {
            Ok(Damage { first: None, .. }) => {
                context.errors.clear(Source::Sweep);
                draft.with(|catalog| catalog.swept_ms = now_ms);
                tried_ms = now_ms;
            }
            // The previous leader may have written a later catalog, and deleted the files.
            Ok(_) if catalog.sequence == loaded => may_be_outdated = true,
            Ok(Damage { first: Some(first), count, open_chains }) => {
                let message =
                    format!("{first}; `treering restore --verify` lists all {count} bad files");
                context.errors.set(Source::Sweep, &first.kind.with_message(message));
                draft.damaged.borrow_mut().extend(open_chains);
                tried_ms = now_ms;
            }
            Err(error) => context.errors.set(Source::Sweep, &error.in_context("cannot prune")),
        }
    }
}

async fn sweep(
    context: &Context<'_>,
    repository: &Repository,
    catalog: &Catalog,
) -> Result<Damage> {
    let mut damage = Damage::default();
    // For each needed file: its size, whether it was listed, and its keyspace if its chain is open.
    let mut needed = BTreeMap::new();
    for (id, keyspace) in &catalog.keyspaces {
        let closed = keyspace.closed.iter().map(|chain| (chain, None));
        for (chain, open) in closed.chain(keyspace.open.iter().map(|chain| (chain, Some(*id)))) {
            let Inventory { files, errors } = Inventory::of(repository, chain).await?;
            needed.extend(
                files.into_iter().map(|it| ((it.sequence, it.id), (it.bytes, false, open))),
            );
            errors.into_iter().for_each(|error| damage.add(open, || error));
        }
    }
    // The children of an unreadable index are unknown, and the operator may have a copy of it.
    let can_delete = |file: File| damage.count == 0 && !catalog.may_add(file.sequence);
    let (mut listing, mut obsolete) = (repository.store.list(FILES), Vec::new());
    while let Some((name, bytes)) = listing.try_next().await? {
        let Some(file) = File::parse(&name, bytes) else { continue };
        match needed.get_mut(&(file.sequence, file.id)) {
            Some((expected, is_listed, _)) => *is_listed = *expected == bytes,
            None => obsolete.extend(can_delete(file).then(|| file.name())),
        }
        if obsolete.len() == BATCH_COUNT {
            repository.store.delete(std::mem::take(&mut obsolete)).await?;
        }
    }
    repository.store.delete(obsolete).await?;
    for ((sequence, id), (bytes, _, open)) in needed.into_iter().filter(|(_, it)| !it.1) {
        let path = repository.store.describe(&File { sequence, id, bytes }.name());
        damage.add(open, || {
            ErrorKind::Missing.with_message(format!("{path} is missing or truncated"))
        });
    }
    // A directory may have been unmounted meanwhile.
    repository.check_marker(context.archive_id).await.map(|()| damage)
}
