//! Deletes the files that no catalog needs, and notices those that are missing.
//!
//! Any committed catalog is a safe basis, however old: see [`Catalog::may_add`].

use super::context::Context;
use super::draft::Draft;
use super::errors::Source;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::format_time;
use crate::format::catalog::{Base, Catalog, Keyspace};
use crate::format::file::{FILES, File};
use crate::format::window::Window;
use crate::repository::Repository;
use crate::repository::damage::lost_periods;
use crate::repository::inventory::Inventory;
use futures_util::TryStreamExt;
use std::collections::BTreeMap;
use std::convert::Infallible;
use tokio::time::sleep;

const SWEEPS_PER_RETENTION: u64 = 8;
/// Sweeps are as frequent as their cost allows, which grows with the number of files.
const INTERVAL_MS_MIN: u64 = 120_000;
const INTERVAL_MS_PER_FILE: u64 = 8;
const INTERVAL_MS_MAX: u64 = 6 * 3_600_000;
/// How often failures double the delay of the next sweep.
const DOUBLING_COUNT_MAX: u32 = 6;
/// The limit of S3's `DeleteObjects`.
const BATCH_COUNT: usize = 1000;

/// The ID of a keyspace, and the index of one of its chains.
type ChainId = (u32, usize);

/// The bad files that a sweep has found.
#[derive(Default)]
struct Damage {
    /// The number of files that the catalog needs, and of the bad ones.
    file_count: u64,
    count: usize,
    first: Option<Error>,
    /// The chains with bad files, and their lost periods.
    chains: BTreeMap<ChainId, Vec<Window>>,
}

impl Damage {
    fn add(&mut self, chain: ChainId, error: impl FnOnce() -> Error) {
        self.count += 1;
        self.first.get_or_insert_with(error);
        self.chains.entry(chain).or_default();
    }

    /// Copies the lost periods of the `swept` catalog to the draft, and ends the damaged chains.
    fn apply(&self, swept: &Catalog, draft: &Draft) {
        draft.with(|catalog| {
            let chains = catalog.keyspaces.values_mut().flat_map(Keyspace::chains_mut);
            chains.for_each(|chain| chain.lost.clear());
            for (&(id, index), lost) in &self.chains {
                let (old, new) = (&swept.keyspaces[&id], catalog.keyspaces.get_mut(&id));
                let last = old.chains().nth(index).and_then(|chain| chain.bases.last());
                let has_last = |it: &Base| last.is_some_and(|last| last.pages == it.pages);
                let mut chains = new.into_iter().flat_map(Keyspace::chains_mut);
                if let Some(chain) = chains.find(|chain| chain.bases.iter().any(has_last)) {
                    chain.lost.clone_from(lost);
                }
                draft.damaged.borrow_mut().extend((index == old.closed.len()).then_some(id));
            }
        });
    }

    /// Returns the first bad file, with the first time that is lost.
    fn error(&self, swept: &Catalog) -> Option<Error> {
        let (first, count) = (self.first.as_ref()?, self.count);
        let lost = self.chains.iter().find_map(|((id, _), lost)| {
            let (name, first_ms) = (&swept.keyspaces[id].definition.name, lost.first()?.first_ms);
            Some(format!(", so keyspace {name:?} has a hole from {}", format_time(first_ms)))
        });
        Some(first.kind.with_message(format!(
            "{first}{}; `treering restore TARGET --verify` lists the bad files ({count})",
            lost.unwrap_or_default()
        )))
    }
}

pub(super) async fn run(context: &Context<'_>, draft: &Draft) -> Infallible {
    let interval_ms_max = (context.settings.keep_ms / SWEEPS_PER_RETENTION).min(INTERVAL_MS_MAX);
    let mut interval_ms = INTERVAL_MS_MIN;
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
        if now_ms.abs_diff(tried_ms) < interval_ms.min(interval_ms_max) || may_be_outdated {
            continue;
        }
        // The commits report an outage. A backoff here would outlast it.
        let Ok(repository) = context.checked_repository().await else { continue };
        let result = sweep(context, &repository, &catalog).await;
        failure_count = if result.is_ok() { 0 } else { failure_count + 1 };
        match result {
            // The previous leader may have written a later catalog, and deleted the files.
            Ok(damage) if damage.count > 0 && catalog.sequence == loaded => may_be_outdated = true,
            Ok(damage) => {
                damage.apply(&catalog, draft);
                match damage.error(&catalog) {
                    Some(error) => context.errors.set(Source::Sweep, &error),
                    None => {
                        context.errors.clear(Source::Sweep);
                        draft.with(|catalog| catalog.swept_ms = now_ms);
                    }
                }
                interval_ms = INTERVAL_MS_MIN.max(INTERVAL_MS_PER_FILE * damage.file_count);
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
    // For each needed file: its size, whether it was listed, and its chain.
    let mut needed = BTreeMap::new();
    for (id, keyspace) in &catalog.keyspaces {
        for (index, chain) in keyspace.chains().enumerate() {
            let Inventory { files, errors } = Inventory::of(repository, chain).await?;
            let chain = (*id, index);
            needed.extend(
                files.into_iter().map(|it| ((it.sequence, it.id), (it.bytes, false, chain))),
            );
            errors.into_iter().for_each(|error| damage.add(chain, || error));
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
    damage.file_count = needed.len() as u64;
    needed.retain(|_, (_, is_listed, _)| !*is_listed);
    for (&(sequence, id), &(bytes, _, chain)) in &needed {
        let path = repository.store.describe(&File { sequence, id, bytes }.name());
        damage.add(chain, || {
            ErrorKind::Missing.with_message(format!("{path} is missing or truncated"))
        });
    }
    let is_bad = |file: &File| needed.contains_key(&(file.sequence, file.id));
    for ((id, index), lost) in &mut damage.chains {
        let chain = catalog.keyspaces[id].chains().nth(*index).expect("the chain was listed");
        *lost = lost_periods(repository, chain, &is_bad).await?;
    }
    // A directory may have been unmounted meanwhile.
    repository.check_marker(context.archive_id).await.map(|()| damage)
}
