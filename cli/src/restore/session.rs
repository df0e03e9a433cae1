//! One run of a restore: checks a new one or resumes an interrupted one, and writes the entries.

use super::arguments::Restore;
use super::input::{Input, Selection};
use super::keyspace::Plan;
use super::progress::{Checkpoint, KeyspaceProgress, Progress};
use super::progress_file::{ProgressFile, state_directory};
use super::report::{self, Findings};
use super::source::Contents;
use super::{copy, verify};
use crate::backup::cluster::progress_bar;
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::output;
use crate::base::system::{until_interrupted, wall_ms};
use crate::connection::cluster::Connection;
use crate::options::factor::Factor;
use bytes::Bytes;
use std::time::{Duration, Instant};
use treering_archive::base::time::format_time;

const SAVE_INTERVAL: Duration = Duration::from_millis(250);

struct Session<'a> {
    arguments: &'a Restore,
    connection: Connection,
    file: ProgressFile,
}

/// A restore that is ready to write. All its lists have the keyspaces in the same order.
struct Job {
    selection: Selection,
    plans: Vec<Plan>,
    progress: Progress,
}

impl Job {
    /// Returns the keyspaces that have DynamoDB tables, with the markers that hide them.
    fn with_tables(&self) -> impl Iterator<Item = (&Plan, &Bytes)> {
        let keyspaces = self.plans.iter().zip(&self.progress.keyspaces);
        keyspaces.filter_map(|(plan, it)| Some((plan, it.marker.as_ref()?)))
    }
}

/// Restores `input`, and prints the result.
pub(super) async fn run(
    arguments: &Restore,
    input: Input,
    at_ms: Option<u64>,
    factor: Option<Factor>,
) -> Result<()> {
    // Verification can take long, so problems with the cluster are reported before it.
    let connection = Connection::open(&arguments.target).await?;
    let mut file = ProgressFile::new(state_directory());
    let earlier = match arguments.is_in_place() {
        true => None,
        false => file.load(connection.cluster_id, &arguments.command(&input.identity()))?,
    };
    let earlier = earlier.filter(|progress| progress.applies_to(&connection.status));
    let mut session = Session { arguments, connection, file };
    let mut job = match earlier {
        Some(progress) => session.resume(input, progress).await?,
        None if arguments.resume => {
            return Err(Exit::Failed.with_message(
                "no restore with these arguments was interrupted on this machine, or its keyspaces \
                 were dropped since; omit --resume to start a new one",
            ));
        }
        None => session.begin_intact(input, at_ms, factor).await?,
    };
    session.save(&mut job.progress);
    if let Err(error) = until_interrupted(session.write(&mut job)).await {
        session.save(&mut job.progress);
        return Err(session.add_remedy(error));
    }
    session.file.discard();
    drop(session);
    let Job { selection, progress, .. } = job;
    report::print(arguments, &selection.keyspaces, &progress.counts(), &progress.findings)
}

impl Session<'_> {
    fn save(&mut self, progress: &mut Progress) {
        if !self.arguments.is_in_place() {
            self.file.save(progress);
        }
    }

    fn plan(
        &self,
        selection: &Selection,
        factor: Option<&Factor>,
        findings: &mut Findings,
    ) -> Result<Vec<Plan>> {
        let status = &self.connection.status;
        let plan = |it: &Contents| {
            Plan::new(it, self.arguments.name_of(it), factor.cloned(), status, findings)
        };
        selection.keyspaces.iter().map(plan).collect()
    }

    /// Like [`Session::begin`]. If the time needs a bad file of an archive, names the last one that
    /// does not, or with `--accept-loss` selects it.
    async fn begin_intact(
        &mut self,
        mut input: Input,
        mut at_ms: Option<u64>,
        factor: Option<Factor>,
    ) -> Result<Job> {
        let (name, mut losses) = (self.arguments.keyspace.as_deref(), Vec::new());
        loop {
            let mut error = match self.begin(&mut input, at_ms, factor.as_ref(), losses).await {
                Err(error) if error.is_bad_file => error,
                result => return result,
            };
            let Input::Archive(archive) = &input else { return Err(error) };
            at_ms = archive.last_intact_ms(name, at_ms, &error).await;
            let Some(time) = at_ms.map(format_time) else {
                error.message += ", and no earlier time is intact; see `treering archive status`";
                return Err(error);
            };
            let extent = if name.is_some() { "" } else { " in all keyspaces (see --keyspace)" };
            losses = vec![format!(
                "{}, so the restore must return to the last intact time {time}{extent}",
                error.message
            )];
            if !self.arguments.accept_loss {
                Findings { warnings: Vec::new(), losses: losses.clone() }.accept(false)?;
            }
        }
    }

    /// Performs all checks of a new restore, and then sets up its keyspaces.
    async fn begin(
        &mut self,
        input: &mut Input,
        at_ms: Option<u64>,
        factor: Option<&Factor>,
        losses: Vec<String>,
    ) -> Result<Job> {
        self.file.discard();
        let (arguments, connection) = (self.arguments, &self.connection);
        let (name, archive) = (arguments.keyspace.as_deref(), connection.status.archive.as_ref());
        let (selection, mut findings) = input.select(name, at_ms, archive).await?;
        findings.losses.extend(losses);
        let plans = self.plan(&selection, factor, &mut findings)?;
        for plan in &plans {
            plan.check_tables(connection, None).await?;
            if !arguments.is_in_place() {
                plan.require_empty(connection).await?;
            }
        }
        let (counts, markers) = verify::read_entries(arguments, &selection, &mut findings).await?;
        findings.accept(arguments.accept_loss)?;
        let keyspaces = plans.iter().enumerate().map(|(index, plan)| KeyspaceProgress {
            name: plan.name.clone(),
            source_name: plan.source_name.clone(),
            moment: selection.keyspaces[index].moment,
            parts: plan.parts.clone(),
            total_bytes: counts[index].bytes,
            marker: markers[index].clone(),
            ..KeyspaceProgress::default()
        });
        let (command, keyspaces) = (arguments.command(&input.identity()), keyspaces.collect());
        let progress = Progress { command, findings, keyspaces, ..<_>::default() };
        let mut job = Job { selection, plans, progress };
        for (plan, marker) in job.with_tables() {
            plan.check_tables(connection, Some(marker)).await?;
        }
        for plan in &job.plans {
            plan.apply(&arguments.target, &mut job.progress.findings).await?;
        }
        self.bind(&mut job.progress).await;
        self.file.remove_superseded(&job.progress);
        Ok(job)
    }

    /// Records the IDs of the cluster and of the keyspaces, including those that were just created.
    async fn bind(&self, progress: &mut Progress) {
        let is_known = |it: &KeyspaceProgress| it.id_in(&self.connection.status).is_some();
        let reopened = match progress.keyspaces.iter().all(is_known) {
            true => None,
            // The writes can use other nodes, and saving the progress warns about missing IDs.
            false => Connection::open(&self.arguments.target).await.ok(),
        };
        let connection = reopened.as_ref().unwrap_or(&self.connection);
        progress.cluster_id = connection.cluster_id;
        progress.keyspaces.iter_mut().for_each(|it| it.id = it.id_in(&connection.status));
    }

    async fn resume(&self, input: Input, mut progress: Progress) -> Result<Job> {
        if !self.arguments.resume {
            progress.require_recent(wall_ms())?;
        }
        output::print_stderr(&format!(
            "resuming {} (progress in {})",
            progress.describe(),
            self.file.path().expect("the progress was loaded").display()
        ));
        progress.findings.accept(self.arguments.accept_loss)?;
        // Only an archive verifies each file before it returns an entry of it.
        let needs_verification = matches!(input, Input::Backup(_));
        let selection = input.select_again(self.arguments.keyspace.as_deref(), &progress).await?;
        // The findings of the first run still apply.
        let repeated = &mut Findings::default();
        if needs_verification {
            verify::read_entries(self.arguments, &selection, repeated).await?;
        }
        let mut plans = self.plan(&selection, None, repeated)?;
        for (plan, keyspace) in plans.iter_mut().zip(&mut progress.keyspaces) {
            plan.parts.clone_from(&keyspace.parts);
            let checkpoint = &mut keyspace.checkpoint;
            // The operator may have cleaned up by deleting the entries instead of the keyspace.
            if *checkpoint != Checkpoint::default() && plan.is_empty(&self.connection).await? {
                *checkpoint = Checkpoint::default();
            }
            checkpoint.counts.resumed = checkpoint.counts.entries;
        }
        if !progress.is_written() {
            for (plan, keyspace) in plans.iter().zip(&progress.keyspaces) {
                plan.check_tables(&self.connection, keyspace.marker.as_ref()).await?;
            }
        }
        Ok(Job { selection, plans, progress })
    }

    async fn write(&mut self, job: &mut Job) -> Result<()> {
        // Otherwise an earlier run may have revealed some of the tables.
        if !job.progress.is_written() {
            for (plan, marker) in job.with_tables() {
                plan.catalog(&self.connection).hide(marker).await?;
            }
            self.write_entries(job).await?;
            self.save(&mut job.progress);
        }
        // Live tables would keep the restore of a later keyspace from being repeated.
        for (plan, marker) in job.with_tables() {
            plan.catalog(&self.connection).reveal(marker).await?;
        }
        Ok(())
    }

    async fn write_entries(&mut self, Job { selection, plans, progress }: &mut Job) -> Result<()> {
        let Session { arguments, connection, file } = self;
        let left =
            |it: &KeyspaceProgress| it.total_bytes.saturating_sub(it.checkpoint.counts.bytes);
        let bytes = progress.keyspaces.iter().map(left).sum();
        let template = "{wide_bar} {bytes} of {total_bytes}, {eta} left";
        let bar = progress_bar(&arguments.target, bytes, template);
        let mut next_save = Instant::now();
        for (index, plan) in plans.iter().enumerate() {
            let start = progress.keyspaces[index].checkpoint.clone();
            let record = &mut |checkpoint: &Checkpoint| {
                progress.keyspaces[index].checkpoint.clone_from(checkpoint);
                if !arguments.is_in_place()
                    && checkpoint.counts != Default::default()
                    && next_save <= Instant::now()
                {
                    file.save(progress);
                    next_save = Instant::now() + SAVE_INTERVAL;
                }
            };
            let source = &selection.source;
            copy::keyspace(connection, source, plan, arguments.merge(), &bar, start, record)
                .await?;
        }
        Ok(())
    }

    fn add_remedy(&self, CommandError { exit, message, .. }: CommandError) -> CommandError {
        let remedy = match self.file.path() {
            Some(_) => "run the same command again to resume it",
            None if self.arguments.replace_older => "run it again with --merge --replace-older",
            None if self.arguments.merge => "run it again with --merge",
            None => "run it again with --overwrite",
        };
        exit.with_message(format!("{message}; the restore is incomplete, so {remedy}"))
    }
}
