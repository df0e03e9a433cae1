//! Copies all raft keyspaces as one snapshot, without blocking their writers.
//!
//! ```text
//! hold the changes ─→ scan ─→ T = the latest version ─→ merge the changes up to T ─→ release
//! ```
//!
//! While the plan has a cursor for a keyspace, each entry in its files reflects some time after
//! that cursor. The changes from the cursor up to a new T therefore complete any interrupted run.
//!
//! If the cluster cannot hold changes, the files are scanned until no tablet's version has changed
//! since before its scan. Preparing and applying a transaction both change the version, and a scan
//! waits for the transactions that are prepared.

use super::copier::Copier;
use super::hold::HoldError;
use super::manifest::{Definition, Hold, Manifest, PLAN, Snapshot};
use super::merge::{BUFFER_BYTES, Merger};
use super::{dropped, versions};
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::output;
use crate::base::system::{operation_id, run_blocking};
use std::cell::OnceCell;
use std::collections::BTreeMap;

/// How often a run returns to the tablets that have changed, or to keyspaces that are new.
const ROUND_COUNT_MAX: u32 = 5;

type HoldResult = std::result::Result<(), HoldError>;

fn impossible(cause: &str) -> CommandError {
    Exit::Unavailable.with_message(format!(
        "cannot take a snapshot of the raft keyspaces: {cause}. Pause their clients, or pass \
         --no-snapshot to accept a backup that may hold a part of a transaction"
    ))
}

/// The raft keyspaces of a backup in progress.
pub(super) struct RaftBackup<'a, 'b> {
    pub(super) copier: &'a mut Copier<'b>,
    pub(super) plan: &'a mut Manifest,
}

impl RaftBackup<'_, '_> {
    /// Completes the snapshot, or marks it as skipped and leaves the scans to the caller.
    pub(super) async fn run(mut self, skips_snapshot: bool) -> Result<()> {
        let is_intact = self.plan.raft_files().all(|(_, file)| self.copier.is_finished(file));
        let is_complete = is_intact && self.plan.snapshot == Some(Snapshot::Complete);
        if is_complete || self.names().is_empty() {
            return Ok(());
        }
        if skips_snapshot {
            return self.end_hold(Snapshot::Skipped).await;
        }
        if !treering_status::compat::has_snapshots(&self.copier.connection.status) {
            output::print_stderr(
                "warning: a snapshot requires every node to run a version later than 0.2.0, so the \
                 backup may hold a part of a transaction that runs meanwhile; see \
                 `treering upgrade status`",
            );
            return self.end_hold(Snapshot::Skipped).await;
        }
        let mut copied = self.copy_with_hold().await;
        if let Err(HoldError::Gap(_)) = copied {
            output::print_stderr(
                "warning: the cluster no longer has all changes since the scan began, so the raft \
                 keyspaces are scanned again",
            );
            self.end_hold(Snapshot::Skipped).await?;
            copied = self.copy_with_hold().await;
        }
        match copied {
            Ok(()) => {}
            Err(HoldError::Failed(error)) => return Err(error),
            Err(HoldError::Gap(cause) | HoldError::Refused(cause)) => {
                self.end_hold(Snapshot::Skipped).await?;
                while let Err(error) = self.copy_until_unchanged(&cause).await {
                    let names = self.names();
                    dropped::recover(error, self.copier, self.plan, &names).await?;
                }
            }
        }
        self.end_hold(Snapshot::Complete).await
    }

    fn names(&self) -> Vec<String> {
        self.plan.raft_keyspaces().map(|it| it.definition.name.clone()).collect()
    }

    async fn save(&mut self, snapshot: Snapshot) -> Result<()> {
        // The new state describes the files that were replaced or deleted before it.
        self.copier.folder.sync()?;
        self.plan.snapshot = Some(snapshot);
        self.copier.folder.put(PLAN, self.plan.encode()).await
    }

    /// Saves the next state, and then releases the hold if there is one.
    async fn end_hold(&mut self, next: Snapshot) -> Result<()> {
        let earlier = self.plan.snapshot.take();
        self.save(next).await?;
        if let Some(Snapshot::Held(hold)) = earlier {
            hold.release(self.copier.connection, &self.names()).await;
        }
        Ok(())
    }

    /// Resumes after each drop of a keyspace, with the files and cursors of the others. It omits
    /// even a keyspace that is scanned, because that lacks its changes.
    async fn copy_with_hold(&mut self) -> HoldResult {
        while let Err(error) = self.resume_with_hold().await {
            let names = self.names();
            match error {
                HoldError::Failed(it) => {
                    dropped::recover(it, self.copier, self.plan, &names).await?
                }
                _ if dropped::omit(self.copier, self.plan, &names).await? => {}
                _ => return Err(error),
            }
        }
        Ok(())
    }

    async fn resume_with_hold(&mut self) -> HoldResult {
        let connection = self.copier.connection;
        let mut hold = match &self.plan.snapshot {
            Some(Snapshot::Held(hold)) => hold.clone(),
            _ => Hold { id: operation_id()?, cursors: BTreeMap::new() },
        };
        // Runs that fail while they acquire the hold must not leave one each.
        self.save(Snapshot::Held(hold.clone())).await?;
        for _ in 0..ROUND_COUNT_MAX {
            for keyspace in self.plan.raft_keyspaces() {
                let is_new = !hold.cursors.contains_key(&keyspace.definition.name);
                hold.acquire(connection, &keyspace.definition.name).await?;
                if is_new {
                    self.copier.discard(&keyspace.files).await?;
                }
            }
            self.save(Snapshot::Held(hold.clone())).await?;
            let gap = OnceCell::new();
            tokio::select! {
                merged = self.scan_and_merge(&hold, &gap) => merged?,
                never = hold.keep_renewing(connection, &gap) => match never {},
            }
            if !self.add_new_keyspaces().await? {
                return Ok(());
            }
        }
        Err(impossible("new ones keep being created").into())
    }

    /// Stops scanning once a renewal has set `gap`.
    async fn scan_and_merge(&mut self, hold: &Hold, gap: &OnceCell<String>) -> HoldResult {
        let connection = self.copier.connection;
        let copied = self.copier.copy_until(self.plan.raft_files(), &|| gap.get().is_some()).await;
        if let Some(cause) = gap.get() {
            return Err(HoldError::Gap(cause.clone()));
        }
        copied?;
        self.copier.show_activity("merging changes");
        let version = hold.latest_version(connection).await?;
        for keyspace in self.plan.raft_keyspaces() {
            let Definition { ref name, tablets, .. } = keyspace.definition;
            let merger = Merger::new(self.copier.folder, BUFFER_BYTES);
            let merger = hold.read_changes(connection, name, version, merger).await?;
            let mut files = keyspace.files.clone();
            files.iter_mut().for_each(|file| file.summary = self.copier.finished[&file.number]);
            self.copier.finished.extend(run_blocking(move || merger.apply(&files, tablets)).await?);
        }
        Ok(())
    }

    /// `cause` is the reason why there is no hold.
    async fn copy_until_unchanged(&mut self, cause: &str) -> Result<()> {
        // For each file, the versions of its tablets before their scan.
        let mut scanned = BTreeMap::new();
        for _ in 0..ROUND_COUNT_MAX {
            self.add_new_keyspaces().await?;
            let mut is_unchanged = true;
            for keyspace in self.plan.raft_keyspaces() {
                let versions = versions::read(self.copier.connection, &keyspace.definition).await?;
                let part_count = versions.len() / keyspace.definition.tablets.max(1) as usize;
                let mut versions = versions.into_iter();
                for file in &keyspace.files {
                    let current =
                        Vec::from_iter(versions.by_ref().take(file.tablets.len() * part_count));
                    if scanned.insert(file.number, current.clone()) != Some(current) {
                        self.copier.discard(std::slice::from_ref(file)).await?;
                        is_unchanged = false;
                    }
                }
            }
            if is_unchanged {
                return Ok(());
            }
            self.copier.copy(self.plan.raft_files()).await?;
        }
        Err(impossible(&format!(
            "they keep changing, and the cluster cannot retain their changes ({cause})"
        )))
    }

    /// Adds the raft keyspaces that the plan lacks, because a transaction may span them and the
    /// others. Returns whether there were any.
    async fn add_new_keyspaces(&mut self) -> Result<bool> {
        // The call reads the route of a keyspace, and so fails if that is dropped at that moment.
        if self.copier.refresh_status().await.is_err() {
            self.copier.refresh_status().await?;
        }
        let status = &self.copier.status;
        let count = self.plan.keyspaces.len();
        for definition in status.keyspaces.iter().map(Definition::of).filter(Definition::is_raft) {
            if self.plan.keyspaces.iter().all(|it| it.definition.name != definition.name) {
                self.copier.expect_tablets(definition.tablets as usize);
                self.plan.add_keyspace(definition, &status.nodes);
            }
        }
        Ok(self.plan.keyspaces.len() > count)
    }
}
