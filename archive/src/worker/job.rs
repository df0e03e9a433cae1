//! The reads and uploads of one task, within the limits of its node.

use super::task::Destination;
use super::throttle::Throttle;
use crate::base::error::{ErrorKind, Result};
use crate::base::span::Span;
use crate::cluster::{Host, ScanPage, Settings};
use crate::format::file::File;
use crate::repository::Repository;
use futures_util::TryStreamExt;
use prost::Message;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// A read, and each of its entries, take about as much CPU time as this many bytes of values.
const READ_COST_BYTES: usize = 16 << 10;
const ENTRY_COST_BYTES: usize = 512;

/// The state that the tasks of a node share.
#[derive(Default)]
pub(super) struct Limits {
    pub(super) file_bytes: usize,
    pub(super) uploads: Throttle,
    /// A scan that uploads little must not take the whole node either.
    pub(super) scans: Throttle,
    pub(super) uploaded_bytes: AtomicU64,
}

pub(super) struct Job<'a> {
    pub(super) host: &'a dyn Host,
    pub(super) repository: Repository,
    pub(super) destination: Destination,
    pub(super) limits: &'a Limits,
}

impl Job<'_> {
    /// Returns the size at which a file is full. Its upload takes at most 1 s of the bandwidth.
    pub(super) fn file_bytes(&self) -> usize {
        self.limits.file_bytes.min(self.destination.bandwidth_bytes as usize).max(1)
    }

    /// Returns the rate of scans while they yield to clients, which a raised bandwidth prevents.
    pub(super) fn reduced_scan_rate(&self) -> Option<u64> {
        let bandwidth = self.destination.bandwidth_bytes;
        self.host
            .scan_rate_max()
            .filter(|rate| (*rate..=Settings::DEFAULT_BANDWIDTH_BYTES).contains(&bandwidth))
    }

    pub(super) async fn scan(&self, keyspace: u32, span: &Span) -> Result<ScanPage> {
        let page = self.host.scan(keyspace, span).await?;
        let costs = page.entries.iter().map(|entry| entry.encoded_len() + ENTRY_COST_BYTES);
        let cost = READ_COST_BYTES + costs.sum::<usize>();
        let rate = self.reduced_scan_rate().unwrap_or(self.destination.bandwidth_bytes);
        self.limits.scans.admit(cost as u64, rate).await;
        Ok(page)
    }

    pub(super) async fn upload(&self, contents: Vec<u8>) -> Result<File> {
        let Destination { archive_id, sequence, bandwidth_bytes, .. } = self.destination;
        let prepared = self.repository.prepare(sequence, contents)?;
        self.limits.uploads.admit(prepared.0.bytes, bandwidth_bytes).await;
        self.repository.check_marker(archive_id).await?;
        let file = self.repository.upload(prepared).await?;
        self.limits.uploaded_bytes.fetch_add(file.bytes, Relaxed);
        Ok(file)
    }

    /// Tries each operation on the target. Some servers ignore the condition of a put.
    pub(super) async fn check(&self) -> Result<()> {
        let (name, store) = (self.upload(Vec::new()).await?.name(), &self.repository.store);
        let is_replaced = store.create(&name, "other".into()).await?;
        store.delete(vec![name]).await?;
        store.list("").try_next().await?;
        if is_replaced {
            return Err(ErrorKind::Invalid.with_message(format!(
                "{} ignores conditional puts (If-None-Match), which an archive requires",
                store.describe("")
            )));
        }
        Ok(())
    }
}
