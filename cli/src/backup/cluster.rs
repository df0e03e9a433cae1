//! `treering backup --cluster`: scans every tablet at a strict `QUORUM` into compressed files.
//!
//! The first run fixes the keyspaces and their files in a plan. A file is the unit of parallelism
//! and of resumption, and holds one page of a scan in memory while it is written.

use super::data_file::DataWriter;
use super::manifest::{DataFile, Definition, KeyspaceFiles, Manifest, PLAN, Summary};
use super::partial::Partial;
use super::resume;
use crate::base::exit::{Exit, Result};
use crate::base::output;
use crate::base::system::{run_blocking, wall_ms};
use crate::connection::Target;
use crate::connection::cluster::{Connection, Destination, strict_quorum};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use prost::Message;
use serde_json::json;
use std::cell::Cell;
use std::path::Path;
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{ScanRequest, StatusRequest, StatusResponse};
use treering_client::unstable::{Pages, tablet_of, token_of};

/// The number of files that are written in parallel.
const PARALLEL_FILE_COUNT: usize = 8;
/// The maximum number of files of a replicated keyspace. Like tablet counts, it is a power of 2.
const FILE_COUNT_MAX: u32 = 64;

/// Returns a progress bar on standard error, which is hidden unless that is a terminal.
pub(crate) fn progress_bar(target: &Target, length: u64, template: &str) -> ProgressBar {
    let bar = if target.json { ProgressBar::hidden() } else { ProgressBar::new(length) };
    let style = ProgressStyle::with_template(template).expect("the progress template is valid");
    bar.with_style(style).with_finish(ProgressFinish::AndClear)
}

/// Creates or resumes a backup, and prints the result.
pub(crate) async fn run(target: &Target, directory: &Path) -> Result<()> {
    let partial = Partial::open(directory)?;
    let earlier_plan = partial.plan()?;
    let connection = Connection::open(target).await?;
    let (mut manifest, finished) = match earlier_plan {
        Some(mut manifest) => {
            let finished = resume::finished_files(&connection, &partial.path, &manifest).await?;
            resume::omit_absent_nodes(&mut manifest, &finished, &connection.status);
            (manifest, finished)
        }
        None => {
            let manifest = plan(&connection);
            manifest.write(&partial.path, PLAN)?;
            (manifest, Default::default())
        }
    };
    let (resumed_count, mut summaries) = (finished.len(), finished);
    let pending = manifest.keyspaces.iter().flat_map(|keyspace| {
        let files = keyspace.files.iter().filter(|file| !summaries.contains_key(&file.number));
        files.map(|file| (&keyspace.definition, file))
    });
    let pending: Vec<_> = pending.collect();
    let tablet_count = pending.iter().map(|(_, file)| file.tablets.len() as u64).sum();
    let template = "{wide_bar} {pos} of {len} tablets{msg}, {eta} left";
    let copier = Copier {
        connection: &connection,
        directory: &partial.path,
        progress: progress_bar(target, tablet_count, template),
        received_bytes: Cell::new(0),
    };
    let copies = stream::iter(pending).map(|(definition, file)| copier.copy_file(definition, file));
    let copied: Result<Vec<_>> = copies.buffer_unordered(PARALLEL_FILE_COUNT).try_collect().await;
    drop(copier);
    summaries.extend(copied.map_err(|error| {
        error.exit.with_message(format!("{}; run the same command to resume", error.message))
    })?);
    // The nodes in `--node` may have failed meanwhile, which is no reason to discard the backup.
    if let Ok(status) = target.status(StatusRequest::default()).await {
        resume::check_not_recreated(&partial.path, &manifest, &status)?;
    }
    for file in manifest.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.files) {
        file.summary = summaries[&file.number];
    }
    partial.commit(&manifest)?;
    report(target, directory, &manifest, resumed_count)
}

/// Divides the keyspaces into files.
fn plan(connection: &Connection<'_>) -> Manifest {
    let StatusResponse { cluster, epoch, nodes, keyspaces, .. } = &connection.status;
    let mut number = 0;
    let keyspaces = keyspaces.iter().map(Definition::of).map(|definition| {
        let mut file = |node, tablets| {
            number += 1;
            DataFile { number, node, tablets, summary: Summary::default() }
        };
        let count = definition.tablets;
        if definition.is_local() {
            let ids =
                |is_down| nodes.iter().filter(move |it| it.is_down == is_down).map(|it| it.id);
            let files = ids(false).map(|id| file(Some(id), 0..count)).collect();
            return KeyspaceFiles { definition, absent_nodes: ids(true).collect(), files };
        }
        let step = count.div_ceil(FILE_COUNT_MAX);
        let files = (0..count).step_by(step as usize).map(|first| file(None, first..first + step));
        KeyspaceFiles { definition, absent_nodes: Vec::new(), files: files.collect() }
    });
    Manifest {
        cluster: cluster.clone(),
        cluster_id: connection.cluster_id,
        epoch: *epoch,
        started_ms: wall_ms(),
        keyspaces: keyspaces.collect(),
    }
}

/// Copies tablets from the cluster into files.
struct Copier<'a> {
    connection: &'a Connection<'a>,
    directory: &'a Path,
    progress: ProgressBar,
    received_bytes: Cell<u64>,
}

impl Copier<'_> {
    async fn copy_file(&self, definition: &Definition, file: &DataFile) -> Result<(u32, Summary)> {
        let status = self.connection.status.keyspaces.iter().find(|it| it.name == definition.name);
        let path = self.directory.join(file.name());
        let mut writer = run_blocking(move || DataWriter::create(&path)).await?;
        for tablet in file.tablets.clone() {
            let replicas = status.and_then(|keyspace| keyspace.tablets.get(tablet as usize));
            let replicas = Destination::Prefer(replicas.map_or(&[], |it| &it.members));
            let destination = file.node.map_or(replicas, Destination::Only);
            writer = self.copy_tablet(definition, tablet, destination, writer).await?;
            self.progress.inc(1);
        }
        Ok((file.number, run_blocking(|| writer.finish()).await?))
    }

    /// Appends a tablet's entries.
    async fn copy_tablet(
        &self,
        definition: &Definition,
        tablet: u32,
        destination: Destination<'_>,
        mut writer: DataWriter,
    ) -> Result<DataWriter> {
        let (keyspace, options) = (definition.name.clone(), strict_quorum());
        let scan = ScanRequest { keyspace, tablet: Some(tablet), options, ..Default::default() };
        let mut pages = Pages::new(self.connection.failover(&definition.name, destination), scan);
        let explain = |error| destination.explain(&definition.name, error);
        while let Some(page) = pages.next().await.map_err(explain)? {
            let (entries, count) = (page.entries, definition.tablets as usize);
            if entries.iter().any(|it| tablet_of(token_of(&it.key), count) != tablet as usize) {
                return Err(Exit::Failed.with_message(format!(
                    "a scan of tablet {tablet} of keyspace {:?} returned a key of another tablet, \
                     so the keyspace was recreated during the backup",
                    definition.name
                )));
            }
            if !entries.is_empty() {
                let bytes: usize = entries.iter().map(Entry::encoded_len).sum();
                self.received_bytes.set(self.received_bytes.get() + bytes as u64);
                self.progress.set_message(format!(", {}", HumanBytes(self.received_bytes.get())));
                writer = run_blocking(|| writer.append(entries).map(|()| writer)).await?;
            }
        }
        Ok(writer)
    }
}

fn report(target: &Target, directory: &Path, manifest: &Manifest, resumed: usize) -> Result<()> {
    let (mut keyspaces, mut entries, mut bytes) = (Vec::new(), 0, 0);
    for KeyspaceFiles { definition, absent_nodes, files } in &manifest.keyspaces {
        if !absent_nodes.is_empty() {
            output::print_stderr(&format!(
                "warning: keyspace {:?} is not replicated, and the backup lacks its entries on \
                 the nodes {absent_nodes:?}, which were down",
                definition.name
            ));
        }
        let count: u64 = files.iter().map(|file| file.summary.entries).sum();
        entries += count;
        bytes += files.iter().map(|file| file.summary.bytes).sum::<u64>();
        keyspaces
            .push(json!({"name": definition.name, "entries": count, "absent_nodes": absent_nodes}));
    }
    let path = directory.display().to_string();
    if target.json {
        return output::print_json(&json!({
            "path": path,
            "bytes": bytes,
            "entries": entries,
            "started_ms": manifest.started_ms,
            "resumed_files": resumed,
            "keyspaces": keyspaces,
        }));
    }
    let note =
        if resumed > 0 { format!(", {resumed} files from earlier runs") } else { String::new() };
    let noun = if entries == 1 { "entry" } else { "entries" };
    output::print_line(&format!("{path}: {entries} {noun}, {}{note}", HumanBytes(bytes)))
}
