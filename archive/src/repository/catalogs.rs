//! Finds and replaces the current catalog.
//!
//! A writer creates the next sequence number on the condition that it is absent. That also holds
//! for a number that was deleted long ago. Catalogs are deleted in order, so the writer then checks
//! that its previous one still exists, or else that there is no larger number.

use super::files::Repository;
use crate::base::error::{Error, ErrorKind, Result};
use crate::format::catalog::Catalog;
use crate::format::file::{CATALOGS, catalog_name, parse_number};
use bytes::Bytes;
use futures_util::TryStreamExt;

/// Earlier catalogs serve the readers that have just listed them, and replace a corrupt one.
const KEPT_COUNT: usize = 4;
/// A failed upload can bring a deleted catalog back, which only a listing finds. Listings are rare,
/// because in a versioned bucket they also visit every deleted catalog.
const COMMITS_PER_LISTING: u64 = 256;
const DELETES_PER_COMMIT_MAX: usize = 8;

/// Returns the sequence numbers in descending order.
pub(crate) async fn list(repository: &Repository) -> Result<Vec<u64>> {
    let names: Vec<_> = repository.store.list(CATALOGS).try_collect().await?;
    let mut sequences = Vec::from_iter(names.iter().filter_map(|(name, _)| parse_number(name)));
    tiny_sort::unstable::sort_by(&mut sequences, |one, other| other.cmp(one));
    Ok(sequences)
}

/// Returns the latest readable catalog with the latest sequence number, and the errors of any later
/// ones. A new archive has an empty one with number 0.
pub(crate) async fn load(repository: &Repository) -> Result<(Catalog, Vec<Error>)> {
    let mut sequences = list(repository).await?;
    loop {
        let mut errors = Vec::new();
        for sequence in sequences.iter().take(KEPT_COUNT) {
            match repository.read_json(&catalog_name(*sequence)).await {
                Ok(catalog) => return Ok((Catalog { sequence: sequences[0], ..catalog }, errors)),
                Err(error) if error.is_bad_file() => errors.push(error),
                Err(error) => return Err(error),
            }
        }
        let Some(error) = errors.into_iter().next() else { return Ok(Default::default()) };
        let earlier = std::mem::replace(&mut sequences, list(repository).await?);
        if error.kind != ErrorKind::Missing || earlier == sequences {
            return Err(error);
        }
    }
}

/// Commits consecutive catalogs, and deletes old ones.
#[derive(Default)]
pub(crate) struct Writer {
    /// The last catalog that it has committed.
    previous: Option<Bytes>,
    /// The sequence numbers in the target, in descending order.
    sequences: Vec<u64>,
}

impl Writer {
    /// Makes `sealed` the current catalog, unless another writer is ahead. After an error, it may
    /// be repeated.
    pub(crate) async fn commit(
        &mut self,
        repository: &Repository,
        sequence: u64,
        sealed: Bytes,
    ) -> Result<bool> {
        if !repository.store.create(&catalog_name(sequence), sealed.clone()).await? {
            return Ok(false);
        }
        if self.can_skip_listing(repository, sequence).await? {
            self.sequences.insert(0, sequence);
        } else {
            self.sequences = list(repository).await?;
            if self.sequences.first() != Some(&sequence) {
                return Ok(false);
            }
        }
        self.previous = Some(sealed);
        // The next commit tries again.
        if let Err(error) = self.prune(repository).await {
            tracing::warn!(error = error.message, "cannot delete old catalogs of the archive");
        }
        Ok(true)
    }

    async fn can_skip_listing(&self, repository: &Repository, sequence: u64) -> Result<bool> {
        let is_due = sequence.is_multiple_of(COMMITS_PER_LISTING);
        let Some(previous) = self.previous.as_ref().filter(|_| !is_due) else { return Ok(false) };
        match repository.store.get(&catalog_name(sequence - 1), previous.len() as u64).await {
            Err(error) if error.is_bad_file() => Ok(false),
            stored => Ok(stored? == previous),
        }
    }

    /// Deletes one catalog at a time, because a batch has no order.
    async fn prune(&mut self, repository: &Repository) -> Result<()> {
        for _ in 0..self.sequences.len().saturating_sub(KEPT_COUNT).min(DELETES_PER_COMMIT_MAX) {
            let oldest = self.sequences[self.sequences.len() - 1];
            repository.store.delete(vec![catalog_name(oldest)]).await?;
            self.sequences.pop();
        }
        Ok(())
    }
}
