//! Finds and replaces the current catalog.
//!
//! A writer creates the next sequence number on the condition that it is absent. That also holds
//! for a number that was deleted long ago, so it then checks that there is no larger one.

use super::files::Repository;
use crate::base::error::{Error, ErrorKind, Result};
use crate::format::catalog::Catalog;
use crate::format::file::{CATALOGS, catalog_name, parse_number};
use bytes::Bytes;
use futures_util::TryStreamExt;

/// Earlier catalogs serve the readers that have just listed them, and replace a corrupt one.
const KEPT_COUNT: usize = 4;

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

/// Makes `sealed` the current catalog, unless another writer is ahead. It may be repeated.
pub(crate) async fn commit(repository: &Repository, sequence: u64, sealed: Bytes) -> Result<bool> {
    if !repository.store.create(&catalog_name(sequence), sealed).await? {
        return Ok(false);
    }
    let sequences = list(repository).await?;
    if sequences.first() != Some(&sequence) {
        return Ok(false);
    }
    if sequences.len() >= 2 * KEPT_COUNT {
        let names = sequences[KEPT_COUNT..].iter().copied().map(catalog_name).collect();
        // The next commit tries again.
        if let Err(error) = repository.store.delete(names).await {
            tracing::warn!(error = error.message, "cannot delete old catalogs of the archive");
        }
    }
    Ok(true)
}
