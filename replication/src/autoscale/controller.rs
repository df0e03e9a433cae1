//! Starts the steps that the policy decides, and retries their actions with backoff.

use super::config::Mode;
use super::policy::{Policy, Rule, Verdict};
use super::record::{Member, Phase, Record, Update};
use super::replacements::{self, Returns};
use super::steps::{Context, Progress};
use super::view::{Inventory, Usage, View};
use crate::base::ids::NodeId;
use std::collections::BTreeSet;

/// The age at which the list of machines is refreshed, between steps and during one.
const INVENTORY_TTL_MS: u64 = 60_000;
const STEP_INVENTORY_TTL_MS: u64 = 5000;
/// The delay before the first retry. It doubles up to the maximum.
const BACKOFF_MS_MIN: u64 = 1000;
const BACKOFF_MS_MAX: u64 = 60_000;

/// The current time.
#[derive(Clone, Copy, Debug)]
pub struct Time {
    /// A monotonic clock, for delays.
    pub steady_ms: u64,
    /// Milliseconds since 1970, for the history.
    pub wall_ms: u64,
}

/// Work for the caller of [`Controller::next`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Action {
    /// Commit the update, unless the record has changed meanwhile.
    Commit(Update),
    /// List the provisioner's machines, and pass them to [`Controller::listed`].
    List,
    /// Add the machine of this name.
    Add(String),
    /// Release the machine of this name. Its node is no longer a member.
    Release(String),
    /// Check that these drained nodes hold no records as substitutes.
    CheckHandedBack(Vec<NodeId>),
    /// Remove this drained node from the cluster.
    RemoveNode(NodeId),
}

/// The consecutive failures of actions.
#[derive(Debug)]
struct Failure {
    message: String,
    count: u32,
    retry_at_ms: u64,
    is_recorded: bool,
    /// Whether the failed action was [`Action::List`].
    is_listing: bool,
}

/// The autoscaler of one leader. All its state can be lost: a new controller resumes from the
/// [`Record`], and only restarts the delays.
#[derive(Debug, Default)]
pub struct Controller {
    policy: Policy,
    /// The machines, and when they were listed.
    inventory: Option<(u64, Inventory)>,
    /// The phase of the step in progress, and the actions that this controller has completed in it.
    progress: Option<(Phase, Progress)>,
    failure: Option<Failure>,
    /// The rule that blocks the policy, and since when.
    blocked: Option<(Rule, u64)>,
    /// The last blocked or dry-run verdict in the history, which is not recorded again.
    recorded: Option<Verdict>,
    /// When the verdict was last something other than [`Verdict::Hold`].
    active_ms: u64,
    /// Whether the last action was [`Action::List`].
    is_listing: bool,
    status: String,
    returns: Returns,
}

impl Controller {
    /// Returns the latest decision, or what the step in progress is waiting for.
    pub fn status(&self) -> &str {
        &self.status
    }

    /// Describes the action that is being retried, if any.
    pub fn problem(&self, now: Time) -> Option<String> {
        self.failure.as_ref().map(|failure| {
            let wait_s = failure.retry_at_ms.saturating_sub(now.steady_ms).div_ceil(1000);
            format!("{} (attempt {}; next in {wait_s} s)", failure.message, failure.count)
        })
    }

    /// Returns the next action, or `None` if there is nothing to do now. Call it about once a
    /// second, and again after each action. The outcome of any action except a commit must first
    /// be passed to [`Self::listed`], [`Self::succeeded`] or [`Self::failed`].
    pub fn next(&mut self, now: Time, record: &Record, view: &View) -> Option<Action> {
        let phase = record.step.as_ref().map(|step| step.phase);
        if phase != self.progress.as_ref().map(|(phase, _)| *phase) {
            let progress = phase.map(|phase| (phase, Progress::new(now.steady_ms)));
            self.restart(progress);
        }
        if let Some(failure) = self.failure.as_mut().filter(|failure| !failure.is_recorded) {
            failure.is_recorded = true;
            let update = record.update().with_event(now.wall_ms, "failed", &failure.message);
            return Some(Action::Commit(update));
        }
        let action = match (&record.step, &mut self.progress) {
            (Some(step), Some((_, progress))) => {
                let is_fresh = |it: &&(u64, _)| now.steady_ms < it.0 + STEP_INVENTORY_TTL_MS;
                let inventory = self.inventory.as_ref().filter(is_fresh).map(|it| &it.1);
                let failure_count = self.failure.as_ref().map_or(0, |failure| failure.count);
                let context = Context { now, record, step, view, inventory, failure_count };
                let next = progress.advance(&context);
                self.status = next.as_ref().err().cloned().unwrap_or_else(|| step.to_string());
                next.ok()
            }
            _ if record.config.mode == Mode::Off => {
                *self = Controller::default();
                None
            }
            _ => self.decide(now, record, view),
        };
        let must_wait = self.failure.as_ref().is_some_and(|it| now.steady_ms < it.retry_at_ms);
        self.is_listing = action == Some(Action::List);
        action.filter(|action| matches!(action, Action::Commit(_)) || !must_wait)
    }

    /// Like [`Self::next`], in a cluster whose members `dead` are permanently dead. They do not
    /// count as data nodes, and each is replaced once for each outage.
    pub fn next_with_dead(
        &mut self,
        now: Time,
        record: &Record,
        view: &View,
        dead: &BTreeSet<NodeId>,
    ) -> Option<Action> {
        if let Some(update) = self.returns.observe(now.steady_ms, record, view) {
            return Some(Action::Commit(update));
        }
        // A drain is cancelled, because one of the data nodes is down.
        if record.step.as_ref().is_some_and(|step| matches!(step.phase, Phase::Drain { .. })) {
            return self.next(now, record, view);
        }
        // A replaced node stays dead through a crash loop, and through a restart of the leader,
        // which empties `dead`.
        let is_dead = |id: &NodeId| {
            record.replaced.contains(id)
                || dead.contains(id) && view.node(*id).is_some_and(|it| it.is_down)
        };
        let mut live_view = view.clone();
        let nodes = live_view.nodes.iter_mut().map(|it| &mut it.node);
        nodes.filter(|node| is_dead(&node.id)).for_each(|node| node.weight = 0);
        let mut data_nodes = view.data_nodes().map(|it| it.node.id);
        let due = data_nodes.find(|id| is_dead(id) && !record.replaced.contains(id));
        let may_grow = record.config.mode == Mode::On
            && record.step.is_none()
            && live_view.data_nodes().count() < record.config.max_nodes as usize;
        let Some(node) = due.filter(|_| may_grow) else {
            return self.next(now, record, &live_view);
        };
        // The previous step may have ended in the same phase, with its timeout used up.
        self.restart(None);
        let update = replacements::request(record, now.wall_ms, node);
        Some(Action::Commit(begin_growth(update, view, 1)))
    }

    /// Forgets all that belongs to the previous phase.
    fn restart(&mut self, progress: Option<(Phase, Progress)>) {
        let returns = std::mem::take(&mut self.returns);
        *self = Controller { progress, returns, ..Controller::default() };
    }

    /// Records the result of [`Action::List`].
    pub fn listed(&mut self, now: Time, inventory: Inventory) {
        self.inventory = Some((now.steady_ms, inventory));
        // The backoff of the action that needed the list continues.
        self.failure.take_if(|failure| failure.is_listing);
    }

    /// Records that `action` has succeeded.
    pub fn succeeded(&mut self, action: &Action) {
        if let Some((_, progress)) = &mut self.progress {
            progress.record_success(action);
        }
        (self.inventory, self.failure) = (None, None);
    }

    /// Records that the last action has failed. It is retried with exponential backoff, and the
    /// first failure in a row enters the history.
    pub fn failed(&mut self, now: Time, message: String) {
        let count = self.failure.as_ref().map_or(0, |failure| failure.count);
        let backoff_ms = (BACKOFF_MS_MIN << count.min(16)).min(BACKOFF_MS_MAX);
        let retry_at_ms = now.steady_ms + backoff_ms;
        let (is_recorded, is_listing) = (count > 0, self.is_listing);
        self.failure =
            Some(Failure { message, count: count + 1, retry_at_ms, is_recorded, is_listing });
        self.inventory = None;
    }

    /// Runs the policy while no step is in progress.
    fn decide(&mut self, now: Time, record: &Record, view: &View) -> Option<Action> {
        let is_fresh = |(listed_ms, _): &(u64, _)| now.steady_ms < listed_ms + INVENTORY_TTL_MS;
        let may_list = self.failure.as_ref().is_none_or(|it| now.steady_ms >= it.retry_at_ms);
        if may_list && !self.inventory.as_ref().is_some_and(is_fresh) {
            return Some(Action::List);
        }
        let (config, inventory) = (&record.config, self.inventory.as_ref().map(|it| &it.1));
        let decision = self.policy.decide(now.steady_ms, config, view, inventory);
        let verdict = decision.verdict;
        self.status = decision.explanation;
        // A verdict that recurs after a long pause is a new event, such as the next day's peak.
        let pause_ms = 2000 * u64::from(config.grow_delay_s.max(config.shrink_delay_s));
        if verdict != Verdict::Hold {
            self.recorded.take_if(|_| now.steady_ms > self.active_ms + pause_ms);
            self.active_ms = now.steady_ms;
        }
        let previously_blocked = self.blocked.take();
        let event = |kind| record.update().with_event(now.wall_ms, kind, &self.status);
        let mut record_once = |kind| {
            (self.recorded.replace(verdict) != Some(verdict)).then(|| Action::Commit(event(kind)))
        };
        match verdict {
            Verdict::Hold => None,
            Verdict::Blocked(rule) => {
                let since = previously_blocked.filter(|(previous, _)| *previous == rule);
                let since_ms = since.map_or(now.steady_ms, |(_, since_ms)| since_ms);
                self.blocked = Some((rule, since_ms));
                // A burst that touches a limit must not displace the history.
                let is_lasting = now.steady_ms >= since_ms + 1000 * u64::from(config.grow_delay_s);
                is_lasting.then(|| record_once("blocked"))?
            }
            _ if config.mode == Mode::DryRun => record_once("dry-run"),
            Verdict::Grow(count) => Some(Action::Commit(begin_growth(event("grow"), view, count))),
            Verdict::Shrink(count) => {
                Some(Action::Commit(begin_drain(event("shrink"), view, inventory?, count)))
            }
        }
    }
}

/// Extends `update` to provision `count` machines.
fn begin_growth(update: Update, view: &View, count: usize) -> Update {
    let last_node = view.nodes.iter().map(|it| it.node.id.0).max().unwrap_or(0);
    update.with_step(Phase::Provision { count, last_node }, &[])
}

/// Extends `update` to drain the nodes of the `count` newest machines together, so that none of
/// them receives the tablets of another.
fn begin_drain(mut update: Update, view: &View, inventory: &Inventory, count: usize) -> Update {
    let newest = &inventory.machines[inventory.machines.len() - count..];
    let members = newest.iter().filter_map(|machine| {
        let node = &view.node_on(machine)?.node;
        update.weights.push((node.id, 0));
        Some(Member { machine: machine.clone(), node: Some(node.id), weight: node.weight })
    });
    let members: Vec<Member> = members.collect();
    let usage = Usage::of(view.data_nodes());
    let demand_permille = (1000.0 * usage.demand * usage.reporting_count as f64) as u64;
    let requests_per_s = usage.requests_per_s;
    update.with_step(Phase::Drain { demand_permille, requests_per_s }, &members)
}
