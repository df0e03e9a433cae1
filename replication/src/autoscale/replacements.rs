//! Maintains [`Record::replaced`], so that each outage of a dead node gets one replacement.

use super::record::{Record, Update};
use super::view::View;
use crate::base::ids::NodeId;
use crate::healing::SETTLING_TIME;
use std::collections::BTreeMap;

/// The text of the `grow` event. It is also how [`withdraw`] recognizes a replacement, because the
/// stored step does not say why it began.
fn announcement(node: NodeId) -> String {
    format!("add a node to replace node {}, which is dead", node.0)
}

/// Returns an update that records the request of a replacement for `node`.
pub(super) fn request(record: &Record, wall_ms: u64, node: NodeId) -> Update {
    let mut update = record.update().with_event(wall_ms, "grow", &announcement(node));
    update.record.replaced.push(node);
    update
}

/// Makes a replacement due again, if the step that has ended without a new node was one.
pub(super) fn withdraw(record: &mut Record) {
    let start = record.history.iter().rfind(|event| matches!(&event.kind[..], "grow" | "shrink"));
    record.replaced.retain(|node| start.is_none_or(|event| event.text != announcement(*node)));
}

/// Since when each replaced node has been up.
#[derive(Debug, Default)]
pub(super) struct Returns(BTreeMap<NodeId, u64>);

impl Returns {
    /// Returns an update that forgets the replaced nodes that have returned or were removed, if
    /// there are any.
    pub(super) fn observe(&mut self, now_ms: u64, record: &Record, view: &View) -> Option<Update> {
        let up = record.replaced.iter().filter(|id| view.node(**id).is_some_and(|it| it.is_up()));
        self.0 = up.map(|id| (*id, self.0.get(id).copied().unwrap_or(now_ms))).collect();
        let is_settled = |since_ms: &u64| now_ms >= since_ms + SETTLING_TIME.as_millis() as u64;
        let is_over =
            |id: &NodeId| view.node(*id).is_none() || self.0.get(id).is_some_and(is_settled);
        record.replaced.iter().any(is_over).then(|| {
            let mut update = record.update();
            update.record.replaced.retain(|id| !is_over(id));
            update
        })
    }
}
