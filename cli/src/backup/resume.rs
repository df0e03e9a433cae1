//! Decides whether an interrupted cluster backup can continue, and which of its files are finished.

use super::data_file;
use super::folder::Folder;
use super::manifest::{Definition, KeyspaceFiles, Manifest, Snapshot, Summaries};
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::system::run_blocking;
use crate::connection::cluster::Connection;
use std::cell::OnceCell;
use treering_client::proto::StatusResponse;

fn refuse(folder: &Folder, cause: &str) -> CommandError {
    Exit::Failed.with_message(format!(
        "cannot continue the backup: {cause}; delete {folder} to start again"
    ))
}

/// Fails if a keyspace has been recreated since the backup began.
pub(super) fn check_not_recreated(
    folder: &Folder,
    plan: &Manifest,
    status: &StatusResponse,
) -> Result<()> {
    for KeyspaceFiles { definition, .. } in &plan.keyspaces {
        let current = status.keyspaces.iter().find(|it| it.name == definition.name);
        if current.is_some_and(|it| !definition.can_be(&Definition::of(it))) {
            return Err(refuse(folder, &format!("keyspace {:?} was recreated", definition.name)));
        }
    }
    Ok(())
}

/// Returns the summaries of the files that need not be written again, by file number.
pub(super) async fn finished_files(
    connection: &Connection,
    folder: &Folder,
    plan: &Manifest,
) -> Result<Summaries> {
    let status = &connection.status;
    if plan.cluster_id != connection.cluster_id {
        return Err(refuse(folder, &format!("it began on another cluster ({:?})", plan.cluster)));
    }
    check_not_recreated(folder, plan, status)?;
    for KeyspaceFiles { definition, .. } in &plan.keyspaces {
        let name = &definition.name;
        let Some(current) = status.keyspaces.iter().find(|it| it.name == *name) else {
            return Err(refuse(folder, &format!("keyspace {name:?} was dropped")));
        };
        if plan.epoch != status.epoch && definition.id.and(current.id).is_none() {
            return Err(refuse(folder, &format!("keyspace {name:?} may have been recreated")));
        }
    }
    let verifying = verify_files(folder, plan);
    let Some(Snapshot::Held(hold)) = &plan.snapshot else { return verifying.await };
    // Reading the files can take longer than the hold lasts.
    hold.renew(connection).await;
    // A gap is permanent, so the snapshot finds it again when it acquires the hold.
    let gap = OnceCell::new();
    tokio::select! {
        finished = verifying => finished,
        never = hold.keep_renewing(connection, &gap) => match never {},
    }
}

async fn verify_files(folder: &Folder, plan: &Manifest) -> Result<Summaries> {
    let mut finished = Summaries::new();
    for (_, file) in plan.files() {
        let (source, name) = (folder.clone(), file.name());
        match run_blocking(move || data_file::read(&source, &name, None, &mut |_| Ok(()))).await {
            Err(error) if !folder.is_bad_file(&error) => return Err(error),
            // A missing or corrupt file is written again.
            read => finished.extend(read.ok().map(|summary| (file.number, summary))),
        }
    }
    Ok(finished)
}

/// Removes the unfinished files of `local` keyspaces whose node is down or was removed.
pub(super) fn omit_absent_nodes(
    plan: &mut Manifest,
    finished: &Summaries,
    status: &StatusResponse,
) {
    let is_absent = |id: &u64| status.nodes.iter().all(|node| node.id != *id || node.is_down);
    for KeyspaceFiles { files, absent_nodes, .. } in &mut plan.keyspaces {
        files.retain(|file| {
            let absent =
                file.node.filter(|id| is_absent(id) && !finished.contains_key(&file.number));
            absent_nodes.extend(absent);
            absent.is_none()
        });
    }
}
