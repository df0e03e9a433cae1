//! The autoscaler's task.
//!
//! Every node runs this task, and it acts only on the metadata leader. The decisions come from
//! [`Controller`]; this module performs them.
//!
//! A deposed leader must not act. So the task commits a new revision of the record immediately
//! before each action that changes a machine or a node, and abandons a provisioner call when it
//! loses its quorum or the call times out.

use crate::provisioner::Provisioner;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::supervisor::report_error;
use treering_dataplane::base::wire::v1::StatusRequest;
use treering_dataplane::driver::Driver;
use treering_dataplane::net::status::fetch_status;
use treering_meta::{Change, Meta, MetaError};
use treering_replication::autoscale::{
    Action, Controller, Inventory, Mode, NodeView, Record, Time, Update, View,
};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Command;
use treering_replication::quorum::metrics::HELD_RECORDS;
use treering_status::text::escape_message;

/// The interval between two samples.
const INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of an action is the join timeout, limited to this range.
const ACTION_TIMEOUT_S: [u32; 2] = [5, 60];
/// The timeout for the status of a drained node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// What the autoscaler on this node is doing. Both texts are empty unless the node is the leader.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// The latest decision, or what the step in progress is waiting for.
    pub explanation: String,
    /// The failure that is being retried.
    pub problem: String,
}

/// Performs the actions of a [`Controller`].
pub struct Autoscaler {
    pub meta: Meta,
    pub driver: Arc<Driver>,
    pub clock: Clock,
    pub provisioner: Box<dyn Provisioner>,
    pub activity: watch::Sender<Activity>,
}

/// The reason why an action did not complete.
enum Interruption {
    /// The action failed, and is retried with backoff.
    Failed(String),
    /// The metadata log rejects updates.
    Rejected(String),
    /// The record or the leadership has changed, so the controller decides again.
    Outdated,
}

impl Autoscaler {
    /// Runs until the future is dropped, which also cancels a provisioner call.
    pub async fn run(&self) -> Infallible {
        loop {
            if let Some(term) = self.meta.leading_term() {
                self.lead(term).await;
                self.activity.send_replace(Activity::default());
            }
            sleep(INTERVAL).await;
        }
    }

    /// Runs a new controller while this node leads `term` and there is work.
    async fn lead(&self, term: u64) {
        let (mut controller, mut rejection) = (Controller::default(), None::<String>);
        while self.meta.leading_term() == Some(term) {
            let record = self.meta.autoscale();
            if record.config.mode == Mode::Off && record.step.is_none() {
                return;
            }
            let dead = self.meta.observations().dead.clone();
            let view = self.view();
            let action = controller.next_with_dead(self.now(), &record, &view, &dead);
            let call = action.as_ref().and_then(provisioner_call);
            self.activity.send_replace(Activity {
                explanation: match call {
                    Some(call) => format!("waiting for the provisioner to {call}"),
                    None => controller.status().to_owned(),
                },
                problem: rejection.clone().or(controller.problem(self.now())).unwrap_or_default(),
            });
            let Some(action) = action else {
                if view.nodes.iter().any(|it| it.node.id.0 > record.last_checked_node) {
                    // Record the version of a new node while it is up, because a later leader
                    // cannot ask one that is down. After a failure, the next round tries again.
                    let _ = self.meta.update_autoscale(record.update()).await;
                }
                sleep(INTERVAL).await;
                continue;
            };
            let result = self.perform(term, &record, &action).await;
            if result.is_ok() {
                rejection = None;
            }
            match result {
                Ok(Some(inventory)) => controller.listed(self.now(), inventory),
                Ok(None) if matches!(action, Action::Commit(_)) => {}
                Ok(None) => controller.succeeded(&action),
                Err(Interruption::Failed(message)) => {
                    tracing::warn!("autoscaler: {}; retrying", escape_message(&message));
                    report_error(&message);
                    controller.failed(self.now(), message);
                }
                Err(Interruption::Rejected(message)) => {
                    if rejection.as_ref() != Some(&message) {
                        tracing::warn!("autoscaler: {}", escape_message(&message));
                    }
                    report_error(&message);
                    rejection = Some(message);
                    sleep(INTERVAL).await;
                }
                Err(Interruption::Outdated) => sleep(INTERVAL).await,
            }
        }
    }

    fn now(&self) -> Time {
        let now = self.clock.now();
        Time { steady_ms: now.steady_us / 1000, wall_ms: now.wall_us / 1000 }
    }

    fn view(&self) -> View {
        let state = self.meta.state();
        let keyspaces = || state.cluster.keyspaces().map(|(_, keyspace)| keyspace);
        let (down, loads): (BTreeSet<NodeId>, Vec<_>) = self.driver.inspect(|local| {
            (local.down().collect(), state.cluster.nodes().map(|it| local.load(it.id)).collect())
        });
        let nodes = state.cluster.nodes().zip(loads).map(|(node, load)| NodeView {
            node: node.clone(),
            peer_address: state.addresses.get(&node.id).cloned().unwrap_or_default().peer,
            load,
            is_down: down.contains(&node.id),
            holds_data: keyspaces().any(|keyspace| keyspace.is_held_by(node.id)),
        });
        View {
            nodes: nodes.collect(),
            factors: keyspaces().map(|keyspace| keyspace.settings().factor.clone()).collect(),
            local_keyspace: keyspaces()
                .map(|keyspace| keyspace.settings())
                .find(|settings| settings.engine == "local")
                .map(|settings| settings.name.clone()),
            is_moving: state.delays_scaling(!down.is_empty()),
        }
    }

    /// Performs an action that was derived from `record`. Returns the result of a listing.
    async fn perform(
        &self,
        term: u64,
        record: &Record,
        action: &Action,
    ) -> Result<Option<Inventory>, Interruption> {
        let timeout_s =
            record.config.join_timeout_s.clamp(ACTION_TIMEOUT_S[0], ACTION_TIMEOUT_S[1]);
        // The deadline is set before the commit, so that it also limits how old that proof of
        // leadership can be when a suspended process resumes.
        let deadline = self.clock.at(self.clock.elapsed() + Duration::from_secs(timeout_s.into()));
        match action {
            Action::Commit(update) => return self.commit(record, update).await.map(|()| None),
            Action::List | Action::CheckHandedBack(_) => {}
            Action::Add(_) | Action::Release(_) | Action::RemoveNode(_) => {
                self.commit(record, &record.update()).await?;
            }
        }
        let outdated = async {
            while self.meta.leading_term() == Some(term)
                && self.meta.has_leader()
                && self.meta.autoscale().config.mode == record.config.mode
            {
                sleep(INTERVAL).await;
            }
        };
        let result = tokio::select! {
            biased;
            () = outdated => return Err(Interruption::Outdated),
            () = sleep_until(deadline) => Err(format!("no response in {timeout_s} s")),
            result = self.call(record, action) => result,
        };
        result.map_err(|cause| {
            Interruption::Failed(match provisioner_call(action) {
                Some(call) => format!("the provisioner failed to {call}: {cause}"),
                None => format!("cannot remove a drained node: {cause}"),
            })
        })
    }

    async fn call(&self, record: &Record, action: &Action) -> Result<Option<Inventory>, String> {
        match action {
            Action::List => return self.provisioner.list().await.map(Some),
            Action::Add(name) => {
                tracing::info!(machine = ?name, "autoscaler: adding a machine");
                self.provisioner.add(name).await?;
            }
            Action::Release(name) => {
                self.check_vacant(record, name)?;
                tracing::info!(machine = ?name, "autoscaler: releasing a machine");
                self.provisioner.remove(name).await?;
            }
            Action::CheckHandedBack(nodes) => {
                let checks = nodes.iter().map(|node| self.check_handed_back(*node));
                futures_util::future::try_join_all(checks).await?;
            }
            Action::RemoveNode(node) => {
                tracing::info!(node = node.0, "autoscaler: removing a drained node");
                let removal = Change::Command(Command::RemoveNode { node: *node, is_dead: false });
                self.meta.change(removal).await.map_err(|error| error.to_string())?;
            }
            Action::Commit(_) => {}
        }
        Ok(None)
    }

    /// Commits the successor of `record`, and logs its new event.
    async fn commit(&self, record: &Record, update: &Update) -> Result<(), Interruption> {
        match self.meta.update_autoscale(update.clone()).await {
            Ok(()) => {}
            Err(MetaError::Refused(reason))
                if self.meta.autoscale().revision == record.revision =>
            {
                return Err(Interruption::Rejected(format!("cannot record a decision: {reason}")));
            }
            Err(_) => return Err(Interruption::Outdated),
        }
        let history = &update.record.history;
        if let Some(event) = history.last().filter(|_| *history != record.history) {
            let text = escape_message(&event.text);
            match &event.kind[..] {
                "failed" | "blocked" => tracing::warn!(kind = event.kind, "autoscaler: {text}"),
                _ => tracing::info!(kind = event.kind, "autoscaler: {text}"),
            }
        }
        Ok(())
    }

    /// Checks that no member runs on the machine `name`. The view that the controller saw may lack
    /// a join that a previous leader had appended.
    fn check_vacant(&self, record: &Record, name: &str) -> Result<(), String> {
        let members = record.step.iter().flat_map(|step| &step.members);
        let mut machines = members.map(|it| &it.machine).filter(|machine| machine.name == name);
        let state = self.meta.state();
        match machines.any(|it| state.addresses.values().any(|node| node.peer == it.peer_address)) {
            true => Err("a node has just joined from the machine; it is checked again".to_owned()),
            false => Ok(()),
        }
    }

    /// Checks that a drained node holds no records as a substitute. It accepts no new ones.
    async fn check_handed_back(&self, node: NodeId) -> Result<(), String> {
        let fetching = async {
            let channel = self.meta.dial(node)?;
            let request = StatusRequest { is_local: true, ..StatusRequest::default() };
            let response = fetch_status(channel, request).await.ok()?;
            response.nodes.into_iter().find(|status| status.id == node.0)
        };
        let status = timeout(STATUS_TIMEOUT, fetching).await.ok().flatten();
        let status = status.ok_or_else(|| format!("node {} does not respond", node.0))?;
        let held = status.gauges.iter().filter(|gauge| gauge.name == HELD_RECORDS);
        match held.map(|gauge| gauge.value).sum::<u64>() {
            0 => Ok(()),
            count => Err(format!("node {} holds {count} records as a substitute", node.0)),
        }
    }
}

/// Describes the provisioner's part in `action`, if it has one.
fn provisioner_call(action: &Action) -> Option<String> {
    match action {
        Action::List => Some("list its machines".to_owned()),
        Action::Add(name) => Some(format!("add {name}")),
        Action::Release(name) => Some(format!("remove {name}")),
        Action::Commit(_) | Action::CheckHandedBack(_) | Action::RemoveNode(_) => None,
    }
}
