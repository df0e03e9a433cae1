//! Advances the step in progress by one action.

use super::config::Mode;
use super::controller::{Action, Time};
use super::policy::{DISK_GROW, GROW_RATIO, Streak};
use super::record::{Member, Phase, Record, Step, Update, machine_names};
use super::view::{Inventory, NodeView, Usage, View};
use super::{counted, percent, replacements, shrink};
use crate::base::ids::NodeId;

/// A drain is cancelled if another node is down for this long. A restart takes less.
const DOWN_GRACE_MS: u64 = 20_000;
/// An autoscaler that is off gives up on a machine after this many failures to release it.
const RELEASE_ATTEMPT_COUNT_MAX: u32 = 3;
/// Request rates below this, per node, are too small to compare.
const NEGLIGIBLE_REQUESTS_PER_S: f64 = 10.0;

/// The next action, or what the step is waiting for.
type Next = Result<Action, String>;

/// The inputs of one call.
pub(super) struct Context<'a> {
    pub(super) now: Time,
    pub(super) record: &'a Record,
    pub(super) step: &'a Step,
    pub(super) view: &'a View,
    /// The machines, if they were listed recently, and after the last action.
    pub(super) inventory: Option<&'a Inventory>,
    /// The consecutive failures of the current action.
    pub(super) failure_count: u32,
}

impl Context<'_> {
    fn event(&self, kind: &str, text: &str) -> Update {
        self.record.update().with_event(self.now.wall_ms, kind, text)
    }

    fn is_on(&self) -> bool {
        self.record.config.mode == Mode::On
    }

    /// Returns an update that gives `members` their weights, and waits for the moves.
    fn activate(&self, kind: &str, text: &str, members: &[Member]) -> Update {
        let weights = members.iter().filter_map(|member| {
            let node = &member.find(self.view)?.node;
            (node.weight == 0 && member.weight > 0).then_some((node.id, member.weight))
        });
        let completes_joins = members.iter().all(|member| member.node.is_none());
        let update =
            Update { weights: weights.collect(), completes_joins, ..self.event(kind, text) };
        update.with_step(Phase::Rebalance, members)
    }

    fn finish(&self, kind: &str, text: &str) -> Next {
        let count = counted(self.view.data_nodes().count(), "data node");
        let mut update = self.event(kind, &format!("{text}; the cluster has {count}"));
        update.record.step = None;
        if self.step.phase == Phase::Release {
            replacements::withdraw(&mut update.record);
        }
        Ok(Action::Commit(update))
    }
}

/// What one leader has done in the current phase. A successor repeats it.
#[derive(Debug)]
pub(super) struct Progress {
    /// When the phase began, or the last machine was added.
    since_ms: u64,
    sampled_at_ms: u64,
    /// The machine that was last added or released.
    completed: Option<String>,
    is_handed_back: bool,
    down_since_ms: Option<u64>,
    high: Streak,
}

impl Progress {
    pub(super) fn new(now_ms: u64) -> Progress {
        Progress {
            since_ms: now_ms,
            sampled_at_ms: now_ms,
            completed: None,
            is_handed_back: false,
            down_since_ms: None,
            high: Streak::default(),
        }
    }

    pub(super) fn record_success(&mut self, action: &Action) {
        match action {
            Action::Add(name) | Action::Release(name) => {
                self.completed = Some(name.clone());
                self.since_ms = self.sampled_at_ms;
            }
            Action::CheckHandedBack(_) => self.is_handed_back = true,
            Action::Commit(_) | Action::List | Action::RemoveNode(_) => {}
        }
    }

    pub(super) fn advance(&mut self, cx: &Context<'_>) -> Next {
        let gap_ms = cx.now.steady_ms.saturating_sub(self.sampled_at_ms);
        self.sampled_at_ms = cx.now.steady_ms;
        match cx.step.phase {
            Phase::Provision { count, last_node } => self.provision(cx, count, last_node),
            Phase::Rebalance if cx.view.is_moving => Err("waiting for tablet moves".to_owned()),
            Phase::Rebalance => cx.finish("done", "the tablets have moved"),
            Phase::Drain { demand_permille, requests_per_s } => {
                let load = load_after_drain(cx.view, demand_permille, requests_per_s);
                self.drain(cx, gap_ms, load)
            }
            Phase::Release => self.release(cx),
        }
    }

    fn provision(&self, cx: &Context<'_>, count: usize, last_node: u64) -> Next {
        let (members, config) = (&cx.step.members[..], &cx.record.config);
        let has_joined = |member: &&Member| member.find(cx.view).is_some_and(NodeView::is_up);
        // Only the newest machine can be released, so the usable ones are a prefix.
        let (joined, missing) = members.split_at(members.iter().take_while(has_joined).count());
        if !cx.is_on() {
            return cancel_provision(cx, last_node, 0, "cancelled", "the autoscaler is not on");
        }
        let is_new = |it: &&NodeView| it.node.id.0 > last_node;
        let old_count = cx.view.data_nodes().filter(|it| !is_new(it)).count();
        if old_count + count > config.max_nodes as usize {
            let reason = format!("the maximum is now {}", config.max_nodes);
            return cancel_provision(cx, last_node, 0, "cancelled", &reason);
        }
        if joined.len() == count {
            let text = format!("{} joined; moving tablets", machine_names(members));
            return Ok(Action::Commit(cx.activate("progress", &text, members)));
        }
        let waited_s = (cx.now.steady_ms - self.since_ms) / 1000;
        let awaited = match missing.first() {
            Some(Member { machine, .. }) => {
                format!("the node of {} to join from {}", machine.name, machine.peer_address)
            }
            None => "the provisioner".to_owned(),
        };
        if waited_s >= u64::from(config.join_timeout_s) {
            let reason = format!("gave up after waiting {waited_s} s for {awaited}");
            return cancel_provision(cx, last_node, joined.len(), "failed", &reason);
        }
        // A machine is recorded only after the previous one was added.
        if let Some(Member { machine, .. }) = members.last()
            && self.completed.as_ref() != Some(&machine.name)
        {
            return Ok(Action::Add(machine.name.clone()));
        }
        if members.len() == count {
            return Err(format!("waiting for {awaited}, so far for {waited_s} s"));
        }
        let Some(Inventory { next, .. }) = cx.inventory else { return Ok(Action::List) };
        let is_taken = cx.view.node_on(next).is_some()
            || members.iter().any(|member| member.machine.name == next.name);
        if is_taken {
            return Err(format!(
                "waiting for the provisioner, whose next machine, {} at {}, is already in use",
                next.name, next.peer_address
            ));
        }
        let members =
            [members, &[Member { machine: next.clone(), node: None, weight: 0 }]].concat();
        Ok(Action::Commit(cx.record.update().with_step(cx.step.phase, &members)))
    }

    /// `load` is the utilization that the remaining nodes would have.
    fn drain(&mut self, cx: &Context<'_>, gap_ms: u64, load: f64) -> Next {
        let (members, config, now_ms) = (&cx.step.members, &cx.record.config, cx.now.steady_ms);
        let cancel = |reason: &str| {
            let text = format!("cancelled the drain of {}: {reason}", machine_names(members));
            Ok(Action::Commit(cx.activate("cancelled", &text, members)))
        };
        let nodes: Vec<&NodeView> = members.iter().filter_map(|it| it.find(cx.view)).collect();
        if let Some(reason) = reason_to_stop_drain(cx, &nodes) {
            return cancel(&reason);
        }
        let down = cx.view.data_nodes().find(|it| it.is_down);
        self.down_since_ms = down.map(|_| self.down_since_ms.unwrap_or(now_ms));
        if let Some((down, since_ms)) = down.zip(self.down_since_ms)
            && now_ms >= since_ms + DOWN_GRACE_MS
        {
            return cancel(&format!("node {} is down", down.node.id.0));
        }
        // A cluster above its maximum shrinks whatever the load.
        let may_keep = cx.view.data_nodes().count() + members.len() <= config.max_nodes as usize;
        if may_keep && load > GROW_RATIO * config.target() {
            let reason = format!("the load on the remaining nodes would be {}", percent(load));
            return match self.high.extend(gap_ms, config.grow_delay_s, 1) {
                Some(_) => cancel(&reason),
                None => Err(format!("keeping the nodes for now: {reason}")),
            };
        }
        self.high.decay(gap_ms);
        if let Some(down) = cx.view.nodes.iter().find(|it| it.is_down) {
            return Err(waiting_for(down));
        }
        if nodes.iter().any(|it| it.holds_data) {
            return Err("waiting for tablet moves".to_owned());
        }
        if !self.is_handed_back {
            return Ok(Action::CheckHandedBack(nodes.iter().map(|it| it.node.id).collect()));
        }
        let text = format!("drained {}", machine_names(members));
        Ok(Action::Commit(cx.event("progress", &text).with_step(Phase::Release, members)))
    }

    fn release(&self, cx: &Context<'_>) -> Next {
        let members = &cx.step.members[..];
        let Some((last, others)) = members.split_last() else {
            return cx.finish("done", "no machine is left to release");
        };
        let name = &last.machine.name;
        // The second lookup finds a new node at the address of a removed one.
        match last.find(cx.view).or_else(|| cx.view.node_on(&last.machine)) {
            Some(it) if it.node.weight > 0 || it.holds_data => {
                let text = format!("keeping {name}: node {} has a weight again", it.node.id.0);
                Ok(Action::Commit(cx.activate("cancelled", &text, members)))
            }
            Some(it) => remove_node(cx, last, it.node.id),
            None if self.completed.as_ref() == Some(name) => match others {
                [] => cx.finish("done", &format!("released {name}")),
                _ => {
                    let update = cx.event("progress", &format!("released {name}"));
                    Ok(Action::Commit(update.with_step(Phase::Release, others)))
                }
            },
            None if !cx.is_on() && cx.failure_count >= RELEASE_ATTEMPT_COUNT_MAX => {
                let text = format!("gave up on {}; release by hand", machine_names(members));
                cx.finish("failed", &text)
            }
            None => Ok(Action::Release(name.clone())),
        }
    }
}

/// Removes the empty node of `member`, unless its machine cannot or must not be released.
fn remove_node(cx: &Context<'_>, member: &Member, node: NodeId) -> Next {
    let keep = |reason: &str| {
        let text = format!("keeping {}: {reason}", machine_names(&cx.step.members));
        Ok(Action::Commit(cx.activate("cancelled", &text, &cx.step.members)))
    };
    // A node without tablets still stores what clients write to a local keyspace.
    if let Err((_, reason)) = shrink::check_movable(cx.view) {
        return keep(&reason);
    }
    if let Some(down) = cx.view.data_nodes().find(|it| it.is_down && member.node.is_some()) {
        return Err(waiting_for(down));
    }
    let Some(Inventory { machines, .. }) = cx.inventory else {
        return match !cx.is_on() && cx.failure_count >= RELEASE_ATTEMPT_COUNT_MAX {
            true => keep("the provisioner fails, and the autoscaler is not on"),
            false => Ok(Action::List),
        };
    };
    match machines.iter().skip_while(|it| it.name != member.machine.name).nth(1) {
        Some(newer) => keep(&format!("{} was added later, and must be removed first", newer.name)),
        None => Ok(Action::RemoveNode(node)),
    }
}

fn waiting_for(down: &NodeView) -> String {
    format!("waiting for node {}, which is down", down.node.id.0)
}

/// Keeps the first `kept_count` machines of a provisioning step, and releases the others.
fn cancel_provision(
    cx: &Context<'_>,
    last_node: u64,
    kept_count: usize,
    kind: &str,
    reason: &str,
) -> Next {
    let (kept, unwanted) = cx.step.members.split_at(kept_count);
    let is_member = |it: &NodeView| {
        cx.step.members.iter().any(|member| member.machine.peer_address == it.peer_address)
    };
    let unexpected = cx.view.nodes.iter().find(|it| it.node.id.0 > last_node && !is_member(it));
    if let Some(unexpected) =
        unexpected.filter(|_| unwanted.iter().any(|it| it.find(cx.view).is_none()))
    {
        // The provisioner may have predicted a wrong address. Releasing would then destroy data,
        // and repeating a replacement would add machines without end.
        let text = format!(
            "{reason}; keeping {}, because node {} joined from the unexpected address {}",
            machine_names(unwanted),
            unexpected.node.id.0,
            unexpected.peer_address
        );
        return Ok(Action::Commit(cx.activate("failed", &text, kept)));
    }
    let text = format!("{reason}; releasing {}", machine_names(unwanted));
    let mut update = cx.activate(kind, &text, kept);
    if cx.step.members.is_empty() {
        replacements::withdraw(&mut update.record);
    }
    Ok(Action::Commit(update.with_step(Phase::Release, unwanted)))
}

/// Returns a reason to cancel a drain at once. `nodes` are the members that still exist.
fn reason_to_stop_drain(cx: &Context<'_>, nodes: &[&NodeView]) -> Option<String> {
    let (view, min) = (cx.view, cx.record.config.min_nodes as usize);
    let disk = Usage::of(view.data_nodes()).disk;
    Some(if !cx.is_on() {
        "the autoscaler is not on".to_owned()
    } else if nodes.len() < cx.step.members.len() {
        // Its disk may hold the last copy of some data, so its machine stays.
        "one of the nodes was removed by hand".to_owned()
    } else if let Some(it) = nodes.iter().find(|it| it.node.weight > 0) {
        format!("node {} has a weight again", it.node.id.0)
    } else if !view.is_moving && nodes.iter().any(|it| it.holds_data) {
        "the tablet moves were stopped".to_owned()
    } else if view.data_nodes().count() < min {
        format!("the minimum is {min}")
    } else if let Err((_, reason)) = shrink::check_movable(view) {
        reason
    } else if disk > DISK_GROW {
        format!("the remaining disks are {} full", percent(disk))
    } else {
        return None;
    })
}

/// Estimates the utilization of the nodes that stay, from the totals at the start of the drain.
///
/// The moves themselves use CPU, so the demand counts as higher only as far as the request rate has
/// risen too.
fn load_after_drain(view: &View, demand_permille: u64, requests_per_s: u64) -> f64 {
    let usage = Usage::of(view.nodes.iter());
    let node_count = usage.reporting_count as f64;
    let negligible = NEGLIGIBLE_REQUESTS_PER_S * node_count.max(1.0);
    let offered = (usage.requests_per_s + usage.rejected_per_s) as f64;
    let growth = (offered + negligible) / (requests_per_s as f64 + negligible);
    let demand = f64::min(usage.spreadable * node_count, demand_permille as f64 / 1000.0 * growth);
    demand / view.data_nodes().count().max(1) as f64
}
