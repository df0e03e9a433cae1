//! `treering backup --cluster`: copies every keyspace into compressed files.
//!
//! The first run divides the keyspaces into files, and stores that plan for later runs. The raft
//! keyspaces are copied first and together, because the cluster retains their changes meanwhile.

use super::copier::Copier;
use super::folder::Folder;
use super::manifest::{Definition, KeyspaceFiles, Manifest, Snapshot};
use super::partial::{Partial, PartialDirectory, PartialPrefix};
use super::snapshot::RaftBackup;
use super::{dropped, resume};
use crate::base::exit::{CommandError, Result};
use crate::base::output;
use crate::base::system::wall_ms;
use crate::base::text::counted;
use crate::connection::Target;
use crate::connection::cluster::Connection;
use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;
use treering_client::proto::{StatusRequest, StatusResponse};

/// Returns a progress bar on standard error, which is hidden unless that is a terminal.
pub(crate) fn progress_bar(target: &Target, length: u64, template: &str) -> ProgressBar {
    let bar = if target.json { ProgressBar::hidden() } else { ProgressBar::new(length) };
    let style = ProgressStyle::with_template(template).expect("the progress template is valid");
    bar.with_style(style).with_finish(ProgressFinish::AndClear)
}

/// Creates or resumes a backup, and prints the result.
pub(crate) async fn run(target: &Target, folder: &Folder, skips_snapshot: bool) -> Result<()> {
    let (manifest, resumed_count) = match folder {
        Folder::Directory(path) => {
            complete(target, &PartialDirectory::open(path)?, skips_snapshot).await?
        }
        Folder::Bucket { bucket, lease, .. } => {
            let partial = PartialPrefix { folder, bucket, lease };
            // A prefix that is refused must not even receive the files of the lease.
            partial.plan().await?;
            lease.hold(complete(target, &partial, skips_snapshot)).await?
        }
    };
    report(target, folder, &manifest, resumed_count)
}

/// Completes a backup. Returns its manifest, and the number of files from earlier runs.
async fn complete(
    target: &Target,
    partial: &impl Partial,
    skips_snapshot: bool,
) -> Result<(Manifest, usize)> {
    let (folder, earlier_plan) = (partial.folder(), partial.plan().await?);
    let connection = Connection::open(target).await?;
    let (mut manifest, finished) = match earlier_plan {
        Some(mut manifest) => {
            let finished = resume::finished_files(&connection, &folder, &manifest).await?;
            resume::omit_absent_nodes(&mut manifest, &finished, &connection.status);
            (manifest, finished)
        }
        None => {
            let manifest = plan(&connection);
            partial.begin(&manifest).await?;
            (manifest, Default::default())
        }
    };
    let pending = manifest.files().filter(|(_, file)| !finished.contains_key(&file.number));
    let tablet_count = pending.map(|(_, file)| file.tablets.len() as u64).sum();
    let template = "{wide_bar} {pos} of {len} tablets{msg}, {eta} left";
    let progress = progress_bar(target, tablet_count, template);
    let mut copier = Copier::new(&connection, &folder, finished, progress);
    let add_remedy = |error: CommandError| {
        error.exit.with_message(format!("{}; run the same command to resume", error.message))
    };
    let raft_backup = RaftBackup { copier: &mut copier, plan: &mut manifest };
    raft_backup.run(skips_snapshot).await.map_err(add_remedy)?;
    copy_rest(&mut copier, &mut manifest).await.map_err(add_remedy)?;
    let (resumed_count, summaries) = (copier.resumed.len(), std::mem::take(&mut copier.finished));
    drop(copier);
    // The nodes in `--node` may have failed meanwhile, which is no reason to discard the backup.
    if let Ok(status) = target.status(StatusRequest::default()).await {
        resume::check_not_recreated(&folder, &manifest, &status)?;
    }
    for file in manifest.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.files) {
        file.summary = summaries[&file.number];
    }
    partial.commit(&manifest).await?;
    Ok((manifest, resumed_count))
}

/// Scans the unfinished files. A keyspace that is dropped after its scan stays in the backup.
async fn copy_rest(copier: &mut Copier<'_>, plan: &mut Manifest) -> Result<()> {
    while let Err(error) = copier.copy(plan.files()).await {
        let is_pending = |it: &&KeyspaceFiles| !it.files.iter().all(|it| copier.is_finished(it));
        let pending = plan.keyspaces.iter().filter(is_pending);
        let names: Vec<_> = pending.map(|it| it.definition.name.clone()).collect();
        dropped::recover(error, copier, plan, &names).await?;
    }
    Ok(())
}

/// Divides the keyspaces into files.
fn plan(connection: &Connection) -> Manifest {
    let StatusResponse { cluster, epoch, nodes, keyspaces, .. } = &connection.status;
    let mut plan = Manifest {
        cluster: cluster.clone(),
        cluster_id: connection.cluster_id,
        epoch: *epoch,
        started_ms: wall_ms(),
        snapshot: None,
        keyspaces: Vec::new(),
    };
    keyspaces.iter().for_each(|keyspace| plan.add_keyspace(Definition::of(keyspace), nodes));
    plan
}

fn report(target: &Target, folder: &Folder, manifest: &Manifest, resumed: usize) -> Result<()> {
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
        keyspaces.push(json!({
            "name": definition.name,
            "entries": count,
            "absent_nodes": absent_nodes,
            "is_snapshot": definition.is_raft() && manifest.snapshot == Some(Snapshot::Complete),
        }));
    }
    let path = folder.to_string();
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
    let (entries, size) = (counted(entries, "entry"), HumanBytes(bytes));
    output::print_line(&format!("{path}: {entries}, {size} compressed{note}"))
}
