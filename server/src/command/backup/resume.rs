//! Decides whether an interrupted cluster backup can continue, and which of its files are finished.
//!
//! The API does not distinguish a keyspace from an earlier one of the same name. It is the same if
//! the cluster metadata has not changed, or if it still has a value from the backup with the same
//! write time.

use super::connection::{Connection, Destination, run_blocking, strict_quorum, timed};
use super::data_file;
use super::manifest::{Definition, KeyspaceFiles, Manifest, Summary};
use crate::base::wire::v1::kv_client::KvClient;
use crate::base::wire::v1::{GetRequest, StatusResponse};
use crate::command::exit::{CommandError, Exit, Result};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::path::Path;

/// The number of entries of each file that are looked up to recognize the keyspace.
const SAMPLE_COUNT: usize = 8;

/// The partition key and sort key of an entry, and the write time of its newest value.
type Sample = (Bytes, Bytes, u64);

fn refuse(directory: &Path, cause: &str) -> CommandError {
    let directory = directory.display();
    Exit::Failed.with_message(format!(
        "cannot continue the backup: {cause}; delete {directory} to start again"
    ))
}

/// Fails if a keyspace has other fixed settings than when the backup began.
pub(super) fn check_settings(
    directory: &Path,
    plan: &Manifest,
    status: &StatusResponse,
) -> Result<()> {
    for KeyspaceFiles { definition, .. } in &plan.keyspaces {
        let current = status.keyspaces.iter().find(|it| it.name == definition.name);
        if current.is_some_and(|it| !definition.has_same_fixed_settings(&Definition::of(it))) {
            return Err(refuse(
                directory,
                &format!("keyspace {:?} was recreated", definition.name),
            ));
        }
    }
    Ok(())
}

/// Returns the summaries of the files that need not be written again, by file number.
pub(super) async fn finished_files(
    connection: &Connection<'_>,
    directory: &Path,
    plan: &Manifest,
) -> Result<BTreeMap<u32, Summary>> {
    let status = &connection.status;
    if plan.cluster_id != connection.cluster_id {
        return Err(refuse(
            directory,
            &format!("it began on another cluster ({:?})", plan.cluster),
        ));
    }
    check_settings(directory, plan, status)?;
    let mut finished = BTreeMap::new();
    for KeyspaceFiles { definition, files, .. } in &plan.keyspaces {
        let name = &definition.name;
        if status.keyspaces.iter().all(|it| it.name != *name) {
            return Err(refuse(directory, &format!("keyspace {name:?} was dropped")));
        }
        let (mut summaries, mut samples) = (Vec::new(), Vec::new());
        for file in files {
            let path = directory.join(file.name());
            // A missing or corrupt file is written again.
            if let Ok((summary, found)) = run_blocking(move || read_samples(&path)).await {
                summaries.push((file.number, summary));
                samples.extend(found);
            }
        }
        if plan.epoch != status.epoch {
            if samples.is_empty() || definition.is_local() {
                // No write time can identify the keyspace, so its files are written again.
                continue;
            }
            if !has_any(connection, name, samples).await? {
                let cause =
                    format!("keyspace {name:?} was recreated or overwritten since it began");
                return Err(refuse(directory, &cause));
            }
        }
        finished.extend(summaries);
    }
    Ok(finished)
}

/// Removes the unfinished files of `local` keyspaces whose node is down or was removed.
pub(super) fn omit_absent_nodes(
    plan: &mut Manifest,
    finished: &BTreeMap<u32, Summary>,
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

fn read_samples(path: &Path) -> Result<(Summary, Vec<Sample>)> {
    let mut samples = Vec::new();
    let summary = data_file::read(path, None, &mut |entry| {
        if let Some(value) = entry.values.first().filter(|_| samples.len() < SAMPLE_COUNT) {
            // Copy the keys, which share their memory with the values.
            let [key, sort] = [&entry.key, &entry.sort].map(|it| Bytes::copy_from_slice(it));
            samples.push((key, sort, value.written_ms));
        }
        Ok(())
    })?;
    Ok((summary, samples))
}

async fn has_any(connection: &Connection<'_>, name: &str, samples: Vec<Sample>) -> Result<bool> {
    for (key, sort, written_ms) in samples {
        let get = GetRequest { keyspace: name.to_owned(), key, sort, options: strict_quorum() };
        let send = async |mut client: KvClient<_>, request| timed(client.get(request)).await;
        let found = connection.read(name, Destination::ANY, get, send).await?;
        if found.get_ref().values.iter().any(|value| value.written_ms == written_ms) {
            return Ok(true);
        }
    }
    Ok(false)
}
