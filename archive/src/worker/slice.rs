//! Brings a slice up to date: reads the leaves whose digests have changed, and uploads the entries
//! whose fingerprints are new.

use super::digests::Agreement;
use super::job::Job;
use super::task::{Copied, READ_TIME_MAX};
use crate::base::entry::{Entry, put_entry};
use crate::base::error::Result;
use crate::base::span::Span;
use crate::format::slice::{Layer, Slice};
use crate::format::summary::{Leaf, Summary, fingerprint};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::Instant;
use treering_client::unstable::token_of;

/// Without digests, the width of a leaf does not matter.
const DEFAULT_LEAF_SHIFT: u32 = 63;
/// The memory of an entry's fingerprint.
const ENTRY_WEIGHT: usize = 32;
/// Reading this many unchanged entries is cheaper than a further read.
const SKIPPED_COUNT_MIN: usize = 16;
/// A scan that yields to clients gets more time, because later bases would keep its small slices.
const SLOW_READ_TIME_MAX: Duration = Duration::from_secs(30);
/// A slice that takes longer to compare is divided, so that its task does not time out.
const COMPARE_TIME_MAX: Duration = Duration::from_secs(120);

fn leaves_of(Slice { span, leaf_shift, .. }: &Slice) -> RangeInclusive<u64> {
    span.first_token() >> leaf_shift..=span.last_token() >> leaf_shift
}

/// Returns the runs of leaves to read.
fn changed_runs(slice: &Slice, old: &Summary, digests: &Agreement) -> Vec<RangeInclusive<u64>> {
    if slice.layers.is_empty() || digests.leaf_shift().is_none() {
        return vec![leaves_of(slice)];
    }
    let (mut runs, mut skipped_count) = (Vec::<RangeInclusive<u64>>::new(), 0);
    for leaf in BTreeSet::from_iter(digests.leaves(leaves_of(slice)).chain(old.0.keys().copied())) {
        if old.leaf(leaf).matches(digests.digest(leaf)) {
            skipped_count += old.leaf(leaf).fingerprints.len();
            continue;
        }
        let joined = runs.pop_if(|_| skipped_count < SKIPPED_COUNT_MIN);
        runs.push(joined.map_or(leaf, |run| *run.start())..=leaf);
        skipped_count = 0;
    }
    runs
}

/// The next layer of a slice, while its entries are read.
#[derive(Default)]
struct NextLayer {
    /// The summary of the earlier layers, and the fingerprints that were read.
    old: Summary,
    new: Summary,
    runs: Vec<RangeInclusive<u64>>,
    data: Vec<u8>,
    added_count: usize,
    version: u64,
}

impl NextLayer {
    fn new(slice: &Slice, old: Summary, digests: &Agreement) -> NextLayer {
        NextLayer { runs: changed_runs(slice, &old, digests), old, ..NextLayer::default() }
    }

    fn weight(&self) -> usize {
        self.data.len() + self.added_count * ENTRY_WEIGHT
    }

    fn add(&mut self, leaf_shift: u32, entry: Entry) {
        let (leaf, length) = (token_of(&entry.key) >> leaf_shift, self.data.len());
        let fingerprint = fingerprint(put_entry(&mut self.data, entry));
        self.new.0.entry(leaf).or_default().fingerprints.insert(fingerprint);
        match self.old.leaf(leaf).fingerprints.contains(&fingerprint) {
            true => self.data.truncate(length),
            false => self.added_count += 1,
        }
    }

    /// Reads the runs. If they exceed a limit, returns the first key that it has not read.
    async fn read(&mut self, job: &Job<'_>, keyspace: u32, slice: &Slice) -> Result<Option<Bytes>> {
        let (shift, started, mut is_full) = (slice.leaf_shift, Instant::now(), false);
        let time_max = match slice.layers.is_empty() {
            true => job.reduced_scan_rate().map_or(READ_TIME_MAX, |_| SLOW_READ_TIME_MAX),
            false => COMPARE_TIME_MAX,
        };
        for run in self.runs.clone() {
            let tokens = Span::tokens(run.start() << shift, !(!run.end() << shift));
            let mut rest = tokens.intersect(&slice.span);
            while let Some(span) = rest {
                if is_full {
                    return Ok(Some(span.start));
                }
                let page = job.scan(keyspace, &span).await?;
                self.version = self.version.max(page.version);
                page.entries.into_iter().for_each(|entry| self.add(shift, entry));
                rest = page.next.and_then(|next| span.intersect(&Span::new(next, None)));
                is_full = self.weight() >= job.file_bytes() || started.elapsed() >= time_max;
            }
        }
        Ok(None)
    }

    /// Returns the summary of the layer.
    fn difference(&self, slice: &Slice, digests: &Agreement) -> Summary {
        let (mut difference, last) = (Summary::default(), *leaves_of(slice).end());
        for run in &self.runs {
            let known = [&self.old, &self.new].into_iter().flat_map(|it| it.0.range(run.clone()));
            let leaves = known.map(|(leaf, _)| *leaf).chain(digests.leaves(run.clone()));
            for leaf in BTreeSet::from_iter(leaves.filter(|leaf| *leaf <= last)) {
                let (old, digest) = (self.old.leaf(leaf), digests.digest(leaf).unwrap_or(0));
                let fingerprints = &old.fingerprints ^ &self.new.leaf(leaf).fingerprints;
                if digest != old.digest || !fingerprints.is_empty() {
                    difference.0.insert(leaf, Leaf { digest, fingerprints });
                }
            }
        }
        difference
    }

    /// Uploads the layer, unless it changes no entry.
    async fn upload(self, job: &Job<'_>, difference: Summary) -> Result<Option<Layer>> {
        let count: usize = difference.0.values().map(|leaf| leaf.fingerprints.len()).sum();
        if count == 0 {
            return Ok(None);
        }
        let (weight, added) = (self.weight() as u32, self.added_count as u32);
        let summary = postcard::to_stdvec(&difference).expect("a summary is serializable");
        drop((self.old, self.new, difference));
        let data = if added == 0 { None } else { Some(job.upload(self.data).await?) };
        let removed = (count as u32).saturating_sub(added);
        Ok(Some(Layer { summary: job.upload(summary).await?, data, weight, added, removed }))
    }
}

/// Compares a slice with its layers. Returns `None` if it must be written anew.
async fn compare(
    job: &Job<'_>,
    keyspace: u32,
    slice: &Slice,
    digests: &Agreement,
) -> Result<Option<NextLayer>> {
    let old = match job.repository.read_summary(&slice.layers).await {
        Err(error) if error.is_bad_file() => {
            tracing::warn!(error = error.message, "uploading a slice of the archive again");
            return Ok(None);
        }
        old => old?,
    };
    let mut next = NextLayer::new(slice, old, digests);
    Ok(next.read(job, keyspace, slice).await?.is_none().then_some(next))
}

pub(super) async fn upload(
    job: &Job<'_>,
    keyspace: u32,
    has_digests: bool,
    mut slice: Slice,
) -> Result<Copied> {
    let mut digests = Agreement::default();
    if has_digests {
        digests = Agreement::read(job.host, keyspace, &slice.span).await;
    }
    // A slice keeps its leaves across splits. One that has none is written anew to get them.
    let keeps_leaves = match slice.leaf_shift {
        DEFAULT_LEAF_SHIFT => digests.leaf_shift().is_none(),
        shift => shift < u64::BITS,
    };
    let mut next = None;
    if keeps_leaves && !slice.layers.is_empty() {
        let digests = digests.folded(slice.leaf_shift);
        if slice.digest.is_some() && slice.digest == digests.hash(leaves_of(&slice)) {
            return Ok(Copied { slice, version: 0, uploaded_bytes: 0 });
        }
        slice.layers.truncate(slice.reusable_count());
        next = compare(job, keyspace, &slice, &digests).await?;
    }
    let next = match next {
        Some(next) => next,
        None => {
            slice.layers.clear();
            slice.leaf_shift = digests.leaf_shift().unwrap_or(DEFAULT_LEAF_SHIFT);
            let mut next = NextLayer::new(&slice, Summary::default(), &digests);
            slice.span.end = next.read(job, keyspace, &slice).await?.or(slice.span.end);
            next
        }
    };
    digests = digests.folded(slice.leaf_shift);
    // The scan may have seen a later write. Once that is deleted and purged, the leaf has its
    // earlier digest again, which therefore must not be stored.
    if digests.leaf_shift().is_some() && (next.added_count > 0 || !slice.layers.is_empty()) {
        let later = Agreement::read(job.host, keyspace, &slice.span).await;
        digests = digests.and(later.folded(slice.leaf_shift));
    }
    let (difference, version) = (next.difference(&slice, &digests), next.version);
    let layer = next.upload(job, difference).await?;
    let uploaded_bytes = layer.map_or(0, |it| it.summary.bytes + it.data.map_or(0, |it| it.bytes));
    slice.layers.extend(layer);
    slice.digest = digests.hash(leaves_of(&slice));
    Ok(Copied { slice, version, uploaded_bytes })
}
