//! `treering recover`: shows the recovery plan, asks for confirmation and has the plan performed.

use super::confirm::confirm;
use crate::base::text::escape;
use serde_json::{Value, json};
use treering_cli::base::exit::Result;
use treering_cli::base::output;
use treering_cli::connection::{Effect, Target};
use treering_client::proto::StatusRequest;
use treering_dataplane::base::wire::peer::planned_node::Fate;
use treering_dataplane::base::wire::peer::recovery_client::RecoveryClient;
use treering_dataplane::base::wire::peer::{PlannedKeyspace, RecoverRequest, RecoveryPlan};

/// The word that confirms a plan at a terminal.
const CONFIRMATION: &str = "recover";
/// The text output lists at most this many tablets of a keyspace.
const LISTED_TABLET_COUNT_MAX: usize = 32;
const ARCHIVE_NOTE: &str = "the archive stops if its target is newer than the recovered metadata; \
     run `treering archive stop --force`, and then `treering archive start` with its settings";

#[derive(Debug, clap::Subcommand)]
pub(super) enum RecoverCommand {
    /// Recover a cluster that has permanently lost a majority of its metadata voters, or of the
    /// voters of raft tablets
    ///
    /// Shows what may be lost and asks for confirmation. Then it removes the dead nodes for good,
    /// re-forms the groups that have lost their majority from the surviving nodes, and rebuilds the
    /// missing replicas in the background. Start all surviving nodes first. The command can safely
    /// be repeated.
    Recover {
        #[command(flatten)]
        target: Target,
        /// IDs of the permanently lost nodes, comma-separated. Other nodes stay in the cluster even
        /// if they are down [default: all nodes that do not respond]
        #[arg(long, value_name = "ID", value_delimiter = ',')]
        dead: Vec<u64>,
        /// Show the plan and change nothing
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation; requires --dead
        #[arg(long, requires = "dead", conflicts_with = "dry_run")]
        yes: bool,
    },
}

impl RecoverCommand {
    pub(super) async fn run(self) -> Result<()> {
        let RecoverCommand::Recover { target, dead, dry_run, yes } = self;
        let request = RecoverRequest { dead: dead.clone(), ..RecoverRequest::default() };
        let plan = call(&target, Effect::Read, request).await?;
        if plan.is_done {
            return match target.json {
                true => output::print_json(&plan_json(&plan, "already_recovered")),
                false => output::print_line("The cluster is already recovered; nothing to do."),
            };
        }
        match target.json {
            true => output::print_json(&plan_json(&plan, "planned"))?,
            false => output::print(plan_text(&plan))?,
        }
        if dry_run {
            return Ok(());
        }
        let planned_dead = ids(&plan, Fate::Dead);
        if !yes {
            confirm(CONFIRMATION, &format!("--dead {} --yes", join(&planned_dead, ",")))?;
        }
        let dead = if dead.is_empty() { planned_dead } else { dead };
        let (confirmed_epoch, confirmed_plan) = (Some(plan.epoch), Some(plan.clone()));
        let request = RecoverRequest { dead, confirmed_epoch, confirmed_plan };
        let performed = call(&target, Effect::Change, request).await?;
        // The response is empty if another run has finished the recovery in the meantime.
        let plan = if performed.is_done { plan } else { performed };
        match target.json {
            true => output::print_json(&plan_json(&plan, "recovered"))?,
            false => output::print(result_text(&plan))?,
        }
        // Without a status, the recovery has still succeeded, and an archive may be running.
        if !plan.keeps_metadata
            && (target.status(StatusRequest::default()).await.ok())
                .is_none_or(|status| status.archive.is_some_and(|it| it.is_running))
        {
            output::print_stderr(ARCHIVE_NOTE);
        }
        Ok(())
    }
}

async fn call(target: &Target, effect: Effect, request: RecoverRequest) -> Result<RecoveryPlan> {
    let send = async |channel, request| {
        let response = RecoveryClient::new(channel).recover(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| match status.code() {
            tonic::Code::Unimplemented => tonic::Status::failed_precondition(
                "the node runs an older version of Treering that does not support recovery; \
                 upgrade all surviving nodes, which needs no metadata leader, and retry",
            ),
            _ => status,
        })
    };
    target.call(effect, request, send).await
}

fn ids(plan: &RecoveryPlan, fate: Fate) -> Vec<u64> {
    plan.nodes.iter().filter(|node| node.fate() == fate).map(|node| node.id).collect()
}

fn join(items: &[impl ToString], separator: &str) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator)
}

fn plan_text(plan: &RecoveryPlan) -> String {
    let mut lines = vec!["Nodes:".to_owned()];
    for node in &plan.nodes {
        let role = if node.is_voter { "voter" } else { "learner" };
        let fate = match node.fate() {
            Fate::Survivor => {
                format!("survives (epoch {}, log index {})", node.epoch, node.log_index)
            }
            Fate::Down => "is down, stays in the cluster".to_owned(),
            Fate::Dead => "WILL BE REMOVED".to_owned(),
        };
        lines.push(format!("  {:>3}  {role:<7}  {}  {fate}", node.id, escape(&node.address)));
    }
    lines.push("Keyspaces:".to_owned());
    lines.extend(plan.keyspaces.iter().flat_map(keyspace_lines));
    lines.extend([
        match plan.keeps_metadata {
            true => "The metadata group has a leader, and loses nothing.".to_owned(),
            false => format!(
                "The metadata restarts from epoch {} of node {}, and later changes are lost.",
                plan.epoch, plan.source
            ),
        },
        "Writes that only the removed nodes stored are lost.".to_owned(),
        "That includes their entries in keyspaces with the `local` engine.".to_owned(),
        "Tablets that lose a majority may lack writes and deletes acknowledged at QUORUM."
            .to_owned(),
    ]);
    if !ids(plan, Fate::Down).is_empty() {
        lines.push("Tablets may be unavailable until the nodes that are down return.".to_owned());
        if !plan.keeps_metadata {
            lines.push(
                "If one of them has split tablets after that epoch, it must be replaced."
                    .to_owned(),
            );
        }
    }
    lines.join("\n") + "\n"
}

fn keyspace_lines(keyspace: &PlannedKeyspace) -> Vec<String> {
    let PlannedKeyspace {
        name,
        tablet_count,
        old_factor,
        new_factor,
        lost_majority,
        lost_all,
        uses_consensus,
    } = keyspace;
    let mut lines = vec![format!(
        "  {}: of {tablet_count} tablets, {} lose a majority of their replicas and {} lose all",
        escape(name),
        lost_majority.len(),
        lost_all.len()
    )];
    if *uses_consensus && !lost_majority.is_empty() {
        let note =
            "    their Raft groups restart from the best survivor, and may undo committed writes";
        lines.push(note.to_owned());
    }
    if !lost_all.is_empty() {
        let (listed, rest) = lost_all.split_at(lost_all.len().min(LISTED_TABLET_COUNT_MAX));
        let more = if rest.is_empty() { "" } else { ", ... (--json lists all)" };
        lines.push(format!(
            "    DATA LOSS: tablets that restart empty: {}{more}",
            join(listed, ", ")
        ));
    }
    if old_factor != new_factor {
        let [old, new] = [old_factor, new_factor].map(escape);
        lines.push(format!("    the replication factor is lowered from {old} to {new}"));
    }
    lines
}

fn result_text(plan: &RecoveryPlan) -> String {
    let mut text =
        "Recovered. `treering status --wait` returns when the replicas are rebuilt.\n".to_owned();
    for keyspace in plan.keyspaces.iter().filter(|it| it.old_factor != it.new_factor) {
        text += &format!(
            "After adding nodes, run: treering keyspace set-replication-factor {} {}\n",
            escape(&keyspace.name),
            escape(&keyspace.old_factor)
        );
    }
    text
}

fn plan_json(plan: &RecoveryPlan, state: &str) -> Value {
    let survivors = plan.nodes.iter().filter(|node| node.fate() == Fate::Survivor);
    let survivors = survivors.map(|node| {
        json!({
            "id": node.id,
            "peer_address": node.address,
            "is_voter": node.is_voter,
            "epoch": node.epoch,
            "log_index": node.log_index,
        })
    });
    let keyspaces = plan.keyspaces.iter().map(|keyspace| {
        json!({
            "name": keyspace.name,
            "tablet_count": keyspace.tablet_count,
            "old_factor": keyspace.old_factor,
            "new_factor": keyspace.new_factor,
            "lost_majority": keyspace.lost_majority,
            "lost_all": keyspace.lost_all,
            "is_raft": keyspace.uses_consensus,
        })
    });
    json!({
        "state": state,
        "epoch": plan.epoch,
        "source": plan.source,
        "keeps_metadata": plan.keeps_metadata,
        "survivors": survivors.collect::<Vec<_>>(),
        "down": ids(plan, Fate::Down),
        "dead": ids(plan, Fate::Dead),
        "keyspaces": keyspaces.collect::<Vec<_>>(),
    })
}
