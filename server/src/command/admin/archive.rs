//! `treering archive`: starts, inspects and stops the continuous backup.

use crate::command::confirm::{confirming_loss, to_verdict};
use crate::command::status::archive as render;
use clap::{Args, Subcommand};
use std::time::Duration;
use treering_archive::cluster::VERSIONING_WARNING;
use treering_archive::restore::Archive;
use treering_cli::base::duration::parse_seconds;
use treering_cli::base::exit::{Exit, Result};
use treering_cli::base::output;
use treering_cli::base::system::wall_ms;
use treering_cli::connection::target::call;
use treering_cli::connection::{Effect, Target, requires_upgrade};
use treering_cli::options::storage::{StorageFlags, parse_location};
use treering_client::proto::archive_client::ArchiveClient;
use treering_client::proto::{
    ArchiveStatus, GetArchiveRequest, StartArchiveRequest, StopArchiveRequest,
};
use treering_status::size::parse_size;

/// Every node tests the target during a start, and retries brief failures.
const START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(crate) struct ArchiveCommand {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Start the archive, or change its settings
    ///
    /// Every live node first tests the target, with the credentials and the encryption key in its
    /// own settings (`treering serve --s3-config --archive-key`). Omitted options keep their values
    /// if the target is the same as before. If --keep would delete points at once, the command
    /// warns, and on a terminal it asks.
    Start(Start),
    /// Show the times to which each keyspace can be restored
    ///
    /// The times can be passed to `treering restore --at`. "BASE" is the size of the last complete
    /// copy, without the changes since. The exit code is 0 even if the archive has problems.
    Status {
        /// Read this archive directly, without a cluster
        #[arg(value_name = "TARGET")]
        location: Option<String>,
        #[command(flatten)]
        storage: StorageFlags,
    },
    /// Upload the last changes and stop the archive. Its files remain, and are no longer pruned
    ///
    /// If the last changes of a raft keyspace cannot be uploaded within 10 s, the command fails and
    /// the archive keeps running. Quorum keyspaces get no last backup.
    Stop {
        /// Stop even without the last changes, which can then never be restored
        #[arg(long)]
        force: bool,
    },
}

#[derive(Args, Debug)]
struct Start {
    /// s3://BUCKET/PREFIX, or a directory that all nodes share under the same path
    #[arg(value_name = "TARGET")]
    location: String,
    /// How long a point in time stays restorable, such as 36h or 30d [initially: 7d]
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    keep: Option<u32>,
    /// Time between the backups of a quorum keyspace [initially: 1h, or more for a long --keep]
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    interval: Option<u32>,
    /// Upload limit of each node, per second [initially: 32MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bandwidth: Option<u64>,
    /// Size limit for the changes that wait for their upload. Exceeding it leaves a hole in the
    /// window [initially: derived from the free disk space]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    backlog: Option<u64>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Accepted only to explain where they belong
    #[arg(long = "s3-config", alias = "archive-key", hide = true)]
    node_settings: Vec<String>,
}

impl ArchiveCommand {
    pub(crate) async fn run(self) -> Result<()> {
        let ArchiveCommand { target, verb } = self;
        match verb {
            Some(Verb::Start(start)) => start.run(&target).await,
            Some(Verb::Status { location: Some(location), storage }) => {
                show_stored(&target, &location, &storage).await
            }
            Some(Verb::Status { .. }) | None => show(&target).await,
            Some(Verb::Stop { force }) => stop(&target, force).await,
        }
    }
}

impl Start {
    async fn run(self, target: &Target) -> Result<()> {
        if !self.node_settings.is_empty() {
            return Err(Exit::Usage.with_message(
                "the nodes open the target, so pass --s3-config and --archive-key to each \
                 `treering serve` instead",
            ));
        }
        let to_ms = |seconds: u32| u64::from(seconds) * 1000;
        let request = StartArchiveRequest {
            target: parse_location(&self.location)?.to_string(),
            keep_ms: self.keep.map(to_ms),
            interval_ms: self.interval.map(to_ms),
            bandwidth_bytes: self.bandwidth,
            backlog_bytes: self.backlog,
            refuse_loss: false,
        };
        let send = async |channel, request| {
            let result = ArchiveClient::new(channel).start_archive(request).await;
            to_verdict(result.map_err(requires_upgrade("archives")))
        };
        let start = async |refuse_loss| {
            let request = StartArchiveRequest { refuse_loss, ..request.clone() };
            let call = target.call(Effect::Change, request, send);
            tokio::time::timeout(START_TIMEOUT, call).await.map_err(|_| {
                Exit::UnknownOutcome.with_message(format!(
                    "the test of the target did not finish within {} s; check that every node can \
                     reach it, and see `treering archive status`",
                    START_TIMEOUT.as_secs()
                ))
            })?
        };
        let status = confirming_loss("delete", self.yes, start).await?;
        status.warnings.iter().for_each(|it| output::print_stderr(&format!("warning: {it}")));
        target.print(&render::json(&status), render::heading(&status))
    }
}

async fn show(target: &Target) -> Result<()> {
    let request = GetArchiveRequest {};
    let status = call!(target, Read, ArchiveClient::new, get_archive(request), "archives")?;
    target.print(&render::json(&status), render::heading(&status) + &render::details(&status))
}

async fn stop(target: &Target, force: bool) -> Result<()> {
    let request = StopArchiveRequest { force };
    let response = call!(target, Change, ArchiveClient::new, stop_archive(request), "archives")?;
    let status = response.status.unwrap_or_default();
    if !response.is_flushed {
        output::print_stderr("warning: the last changes were not uploaded, and cannot be restored");
    }
    let mut document = render::json(&status);
    document["is_flushed"] = response.is_flushed.into();
    target.print(&document, render::heading(&status) + &render::details(&status))
}

async fn show_stored(target: &Target, location: &str, storage: &StorageFlags) -> Result<()> {
    let location = parse_location(location)?;
    let archive = Archive::open(storage.store(&location)?, storage.key()?).await?;
    let archive = archive.ok_or_else(|| {
        Exit::Failed.with_message(format!("{location} holds no archive; check the path or prefix"))
    })?;
    let status = ArchiveStatus {
        target: location.to_string(),
        problems: archive.warnings().iter().map(ToString::to_string).collect(),
        warnings: Vec::from_iter(archive.is_versioned().then(|| VERSIONING_WARNING.to_owned())),
        keyspaces: archive.keyspaces().iter().map(Into::into).collect(),
        now_ms: wall_ms(),
        keep_ms: archive.keep_ms().unwrap_or(0),
        committed_ms: archive.committed_ms().unwrap_or(0),
        ..ArchiveStatus::default()
    };
    let text = render::stored_heading(&status, archive.is_encrypted()) + &render::details(&status);
    target.print(&render::stored_json(&status, archive.is_encrypted()), text)
}
