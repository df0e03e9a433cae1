//! Scans tablets at a strict `QUORUM` into data files.
//!
//! A file is the unit of parallelism and of resumption, and holds one page of a scan in memory
//! while it is written. The tablets are those of the plan, which may have split since.

use super::data_file::DataWriter;
use super::folder::Folder;
use super::manifest::{DataFile, Definition, Summaries, Summary};
use crate::base::exit::{Exit, Result};
use crate::base::system::run_blocking;
use crate::connection::cluster::Connection;
use crate::connection::session::{Session, strict_quorum};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt};
use indicatif::{HumanBytes, ProgressBar};
use prost::Message;
use std::cell::Cell;
use std::collections::BTreeSet;
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{ScanRequest, Segment, StatusResponse};
use treering_client::unstable::Pages;

/// The number of files that are written in parallel.
const PARALLEL_FILE_COUNT: usize = 8;

/// Copies tablets from the cluster into files.
pub(super) struct Copier<'a> {
    pub(super) connection: &'a Connection,
    /// The newest status so far. It is at least as new as every keyspace of the plan.
    pub(super) status: StatusResponse,
    pub(super) folder: &'a Folder,
    pub(super) finished: Summaries,
    /// The finished files that earlier runs have scanned.
    pub(super) resumed: BTreeSet<u32>,
    progress: ProgressBar,
    received_bytes: Cell<u64>,
}

impl<'a> Copier<'a> {
    pub(super) fn new(
        connection: &'a Connection,
        folder: &'a Folder,
        finished: Summaries,
        progress: ProgressBar,
    ) -> Copier<'a> {
        let resumed = finished.keys().copied().collect();
        let (status, received_bytes) = (connection.status.clone(), Cell::new(0));
        Copier { connection, status, folder, finished, resumed, progress, received_bytes }
    }

    pub(super) async fn refresh_status(&mut self) -> Result<()> {
        let status = self.connection.fetch_status().await?;
        if status.epoch > self.status.epoch {
            self.status = status;
        }
        Ok(())
    }

    pub(super) fn is_finished(&self, file: &DataFile) -> bool {
        self.finished.contains_key(&file.number)
    }

    /// Lengthens the progress bar.
    pub(super) fn expect_tablets(&self, count: usize) {
        self.progress.inc_length(count as u64);
    }

    pub(super) fn show_activity(&self, activity: &str) {
        self.progress.set_message(format!(", {activity}"));
    }

    /// Deletes the files that exist, so that they are scanned again. The caller syncs the folder.
    pub(super) async fn discard(&mut self, files: &[DataFile]) -> Result<()> {
        for file in files {
            self.resumed.remove(&file.number);
            if self.finished.remove(&file.number).is_some() {
                self.expect_tablets(file.tablets.len());
            }
        }
        self.folder.delete(files.iter().map(DataFile::name).collect()).await
    }

    /// Like [`Copier::discard`], for files that are not scanned again.
    pub(super) async fn abandon(&mut self, files: &[DataFile]) -> Result<()> {
        self.discard(files).await?;
        self.progress.dec_length(files.iter().map(|file| file.tablets.len() as u64).sum());
        files.iter().try_for_each(|file| self.folder.delete_unfinished(&file.name()))
    }

    /// Writes those of `files` that are not finished.
    ///
    /// After an error it starts no further file, but completes those in progress. Their blocking
    /// writes cannot be cancelled, and would corrupt the files of a later call.
    pub(super) async fn copy<'f>(
        &mut self,
        files: impl Iterator<Item = (&'f Definition, &'f DataFile)>,
    ) -> Result<()> {
        self.copy_until(files, &|| false).await
    }

    /// Like [`Copier::copy`], but each scan fails at its next page once `is_cancelled` is true.
    pub(super) async fn copy_until<'f>(
        &mut self,
        files: impl Iterator<Item = (&'f Definition, &'f DataFile)>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<()> {
        let has_failed = Cell::new(false);
        let pending = files.filter(|(_, file)| !has_failed.get() && !self.is_finished(file));
        let copies = stream::iter(pending).map(async |(definition, file)| {
            self.copy_file(definition, file, is_cancelled)
                .await
                .inspect_err(|_| has_failed.set(true))
        });
        let results: Vec<_> = copies.buffer_unordered(PARALLEL_FILE_COUNT).collect().await;
        self.finished.extend(results.iter().flatten().copied());
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    async fn copy_file(
        &self,
        definition: &Definition,
        file: &DataFile,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(u32, Summary)> {
        let status = self.status.keyspaces.iter().find(|it| it.name == definition.name);
        let (folder, name) = (self.folder.clone(), file.name());
        let mut writer = run_blocking(move || DataWriter::create(&folder, &name)).await?;
        for tablet in file.tablets.clone() {
            let current = status.map_or(&[][..], |keyspace| &keyspace.tablets);
            let first_part =
                (tablet as usize * current.len()).checked_div(definition.tablets as usize);
            let replicas = first_part.and_then(|index| current.get(index));
            let session = self.connection.session(&definition.name);
            let session = session.at_node_or(file.node, replicas.map_or(&[], |it| &it.members));
            let segment = Segment { index: tablet, count: definition.tablets };
            writer = self.copy_tablet(session, segment, writer, is_cancelled).await?;
            self.progress.inc(1);
        }
        Ok((file.number, run_blocking(|| writer.finish()).await?))
    }

    /// Appends a tablet's entries.
    fn copy_tablet<'b>(
        &'b self,
        session: Session<'b>,
        tablet: Segment,
        mut writer: DataWriter,
        is_cancelled: &'b dyn Fn() -> bool,
    ) -> LocalBoxFuture<'b, Result<DataWriter>> {
        Box::pin(async move {
            let (keyspace, options) = (session.keyspace.to_owned(), strict_quorum());
            let scan =
                ScanRequest { keyspace, segment: Some(tablet), options, ..Default::default() };
            let (mut pages, explain) =
                (Pages::new(session.failover(), scan), |it| session.explain(it));
            let mut next_page = async || {
                let Some(page) = pages.next().await.map_err(explain)? else { return Ok(None) };
                if is_cancelled() {
                    return Err(Exit::Failed.with_message("the scan was cancelled"));
                }
                Ok(Some(page.entries))
            };
            loop {
                let entries = match next_page().await {
                    Ok(Some(entries)) => entries,
                    Ok(None) => return Ok(writer),
                    Err(error) => {
                        // Aborting an upload blocks.
                        return run_blocking(|| {
                            drop(writer);
                            Err(error)
                        })
                        .await;
                    }
                };
                if !entries.is_empty() {
                    let bytes: usize = entries.iter().map(Entry::encoded_len).sum();
                    self.received_bytes.set(self.received_bytes.get() + bytes as u64);
                    self.progress
                        .set_message(format!(", {}", HumanBytes(self.received_bytes.get())));
                    writer = run_blocking(|| writer.append(entries).map(|()| writer)).await?;
                }
            }
        })
    }
}
