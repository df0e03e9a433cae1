//! The entries of a keyspace at one time: a base, and over it the last change of each entry.

use super::downloads::Downloads;
use super::selection::Selected;
use crate::base::entry::{Entry, position, take_message};
use crate::base::error::Result;
use crate::base::overlay::{Changes, Run, overlay};
use crate::base::span::Span;
use crate::base::time::version_of;
use crate::format::changes::take_change;
use crate::format::definition::Definition;
use crate::format::file::File;
use crate::format::slice::Slice;
use crate::format::summary::{Summary, fingerprint};
use crate::format::window::Window;
use crate::repository::{READ_DEPTH, Repository, tree};
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use std::collections::HashSet;
use std::path::PathBuf;
use tokio::runtime::Handle;

type Check = Box<dyn Fn(u64) -> Result<()> + Send + Sync>;

/// How to read a [`Point`].
#[non_exhaustive]
pub struct ReadOptions {
    /// The entries to return, as disjoint spans in order. The default is all.
    pub spans: Vec<Span>,
    /// Receives the sorted changes in unnamed files. The default is `TMPDIR`.
    pub directory: PathBuf,
    /// The memory for sorting and reading ahead, in addition to one slice. The default is 96 MiB.
    pub memory_bytes: usize,
    /// Runs before each file of the log, and can fail the read. It receives the size of the changes
    /// that were sorted so far. A merge can write that much more to `directory`.
    pub check: Check,
}

impl Default for ReadOptions {
    fn default() -> ReadOptions {
        let (spans, directory) = (vec![Span::default()], std::env::temp_dir());
        ReadOptions { spans, directory, memory_bytes: 96 << 20, check: Box::new(|_| Ok(())) }
    }
}

impl ReadOptions {
    fn first_span_from(&self, key: &[u8]) -> Option<&Span> {
        self.spans.get(self.spans.partition_point(|span| !span.ends_after(key)))
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.first_span_from(key).is_some_and(|span| &span.start[..] <= key)
    }
}

/// A keyspace at one time.
pub struct Point {
    /// The last settings of the keyspace.
    pub definition: Definition,
    /// The time that selects this point.
    pub at_ms: u64,
    /// For a keyspace without a log, the period in which its entries were read.
    pub scanned: Option<Window>,
    /// The writes before `at_ms` that it may lack.
    pub loss: Option<String>,
    /// Whether it may have writes from after `at_ms`, up to the next upload of the log.
    pub is_shifted: bool,
    repository: Repository,
    slices: Vec<Slice>,
    log: Vec<File>,
    /// The first and the last version to take from the log.
    versions: (u64, u64),
}

impl Point {
    pub(super) async fn load(repository: Repository, selected: Selected<'_>) -> Result<Point> {
        let Selected { keyspace, chain, at_ms } = selected;
        let base = chain.bases.iter().rfind(|base| base.end <= version_of(at_ms));
        let base = base.expect("a window starts at the end of a base");
        let versions = (base.start.saturating_add(1), version_of(at_ms));
        let log = tree::search(&repository, chain.log.clone(), versions).await?;
        let pages = tree::search(&repository, base.pages.clone(), (0, u64::MAX)).await?;
        let reads = stream::iter(pages).map(|page| {
            let repository = repository.clone();
            async move { repository.read_json::<Vec<Slice>>(&page.file.name()).await }
        });
        let scanned = Window { first_ms: base.start / 1000, last_ms: base.end / 1000 };
        let slices = reads.buffered(READ_DEPTH).try_concat().await?;
        Ok(Point {
            definition: keyspace.definition.clone(),
            at_ms,
            scanned: (!keyspace.definition.is_raft()).then_some(scanned),
            loss: None,
            is_shifted: chain.shift.is_some(),
            log: log.into_iter().map(|node| node.file).collect(),
            repository,
            slices,
            versions,
        })
    }

    /// Returns the entries, including values that have expired since. The caller must stop at the
    /// first error. This call and the iterator block, while another thread drives `runtime`.
    pub fn entries(&self, runtime: &Handle, options: ReadOptions) -> Result<Run> {
        let is_needed = |Slice { span, .. }: &&Slice| {
            options.first_span_from(&span.start).is_some_and(|it| span.ends_after(&it.start))
        };
        let slices = Vec::from_iter(self.slices.iter().filter(is_needed).cloned());
        let files = self.log.iter().copied().chain(slices.iter().flat_map(Slice::files)).collect();
        let (repository, third) = (self.repository.clone(), options.memory_bytes / 3);
        let mut downloads = Downloads::new(repository, runtime.clone(), third as u64, files);
        let mut sorter = Changes::new(&options.directory, 2 * third);
        let mut sorted_bytes = 0;
        for file in &self.log {
            (options.check)(sorted_bytes)?;
            let mut contents = downloads.take()?;
            while !contents.is_empty() {
                let (version, change) = take_change(&mut contents)
                    .ok_or_else(|| self.repository.corrupt(*file, "invalid change"))?;
                if (self.versions.0..=self.versions.1).contains(&version)
                    && options.contains(&position(&change))
                {
                    sorter.push(&change)?;
                    sorted_bytes += change.encoded_len() as u64;
                }
            }
        }
        let base = slices.into_iter().flat_map(move |slice| {
            read_slice(&mut downloads, &slice).unwrap_or_else(|it| Box::new([Err(it)].into_iter()))
        });
        Ok(Box::new(overlay(Box::new(base), sorter.finish()?).filter(move |result| match result {
            Ok((position, entry)) => !entry.values.is_empty() && options.contains(position),
            Err(_) => true,
        })))
    }
}

/// Returns the entries of the layers that the summaries still list.
fn read_slice(downloads: &mut Downloads, slice: &Slice) -> Result<Run> {
    let (repository, mut summary, mut data) =
        (downloads.repository.clone(), Summary::default(), Vec::new());
    for layer in &slice.layers {
        summary.apply(repository.decode_summary(layer.summary, &downloads.take()?)?);
        if let Some(file) = layer.data {
            data.push((file, downloads.take()?));
        }
    }
    let mut live: HashSet<u64> = summary.0.into_values().flat_map(|it| it.fingerprints).collect();
    let mut entries: Run = Box::new(std::iter::empty());
    for (file, mut contents) in data {
        let (repository, mut messages) = (repository.clone(), Vec::new());
        while !contents.is_empty() {
            let message = take_message(&mut contents);
            let message = message.ok_or_else(|| repository.corrupt(file, "invalid entry"))?;
            messages.extend(live.remove(&fingerprint(&message)).then_some(message));
        }
        let layer = messages.into_iter().map(move |message| {
            let entry = Entry::decode(message).map_err(|error| repository.corrupt(file, error))?;
            Ok((position(&entry), entry))
        });
        entries = overlay(entries, Box::new(layer));
    }
    match slice.layers.last().filter(|_| !live.is_empty()) {
        None => Ok(entries),
        Some(layer) => Err(repository.corrupt(layer.summary, "it lists entries that are absent")),
    }
}
