//! Decides whether an operator's confirmation covers the recovery that is about to be performed.
//!
//! The cluster keeps changing while the operator reads the plan: nodes report progress, and tablets
//! split. Only a change of the consequences needs a new confirmation.

use std::collections::BTreeSet;
use treering_dataplane::base::wire::peer::planned_node::Fate;
use treering_dataplane::base::wire::peer::{PlannedKeyspace, RecoverRequest, RecoveryPlan};

/// Returns whether `plan` removes the same nodes and loses the same data as the confirmed plan. An
/// older command confirms only an epoch.
pub(crate) fn is_confirmed(request: &RecoverRequest, plan: &RecoveryPlan) -> bool {
    let Some(confirmed) = &request.confirmed_plan else {
        return request.confirmed_epoch == Some(plan.epoch);
    };
    plan.epoch >= confirmed.epoch
        && plan.keeps_metadata == confirmed.keeps_metadata
        && nodes(plan, Fate::Dead) == nodes(confirmed, Fate::Dead)
        && nodes(plan, Fate::Down).is_subset(&nodes(confirmed, Fate::Down))
        && losses(plan) == losses(confirmed)
}

fn nodes(plan: &RecoveryPlan, fate: Fate) -> BTreeSet<u64> {
    plan.nodes.iter().filter(|node| node.fate() == fate).map(|node| node.id).collect()
}

/// Returns the keyspaces that lose anything, with their splits undone as far as the losses allow.
fn losses(plan: &RecoveryPlan) -> Vec<PlannedKeyspace> {
    let is_affected = |it: &&PlannedKeyspace| {
        it.old_factor != it.new_factor || !it.lost_majority.is_empty() || !it.lost_all.is_empty()
    };
    plan.keyspaces.iter().filter(is_affected).cloned().map(unsplit).collect()
}

fn unsplit(mut keyspace: PlannedKeyspace) -> PlannedKeyspace {
    // A split turns tablet `n` into `2n` and `2n + 1`.
    let parents = |tablets: &[u32]| -> Option<Vec<u32>> {
        let parent = |pair: &[u32]| (pair == [pair[0] & !1, pair[0] | 1]).then_some(pair[0] / 2);
        tablets.chunks(2).map(parent).collect()
    };
    while keyspace.tablet_count > 1
        && let Some(lost) = parents(&keyspace.lost_majority).zip(parents(&keyspace.lost_all))
    {
        (keyspace.lost_majority, keyspace.lost_all) = lost;
        keyspace.tablet_count /= 2;
    }
    keyspace
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_dataplane::base::wire::peer::PlannedNode;

    #[test]
    fn only_other_consequences_need_a_new_confirmation() {
        let node = |id, fate: Fate| PlannedNode { id, fate: fate.into(), ..PlannedNode::default() };
        let nodes = vec![node(1, Fate::Survivor), node(2, Fate::Down), node(3, Fate::Dead)];
        let trees = PlannedKeyspace { tablet_count: 4, lost_all: vec![1], ..<_>::default() };
        let confirmed = RecoveryPlan { epoch: 7, nodes, keyspaces: vec![trees], ..<_>::default() };
        let covers = |change: fn(&mut RecoveryPlan)| {
            let mut plan = RecoveryPlan { epoch: 8, ..confirmed.clone() };
            change(&mut plan);
            let old = RecoverRequest { confirmed_epoch: Some(7), ..RecoverRequest::default() };
            assert!(is_confirmed(&old, &confirmed) && !is_confirmed(&old, &plan));
            is_confirmed(&RecoverRequest { confirmed_plan: Some(confirmed.clone()), ..old }, &plan)
        };
        fn split(plan: &mut RecoveryPlan, lost: &[u32]) {
            (plan.keyspaces[0].tablet_count, plan.keyspaces[0].lost_all) = (8, lost.to_vec());
        }
        assert!(covers(|it| it.source = 2));
        assert!(covers(|it| it.nodes[1].set_fate(Fate::Survivor)));
        assert!(covers(|it| it.keyspaces.push(PlannedKeyspace::default())));
        assert!(covers(|it| split(it, &[2, 3])));

        assert!(!covers(|it| split(it, &[1])));
        assert!(!covers(|it| split(it, &[3, 4])));
        assert!(!covers(|it| it.epoch = 6));
        assert!(!covers(|it| it.keeps_metadata = true));
        assert!(!covers(|it| it.nodes[0].set_fate(Fate::Down)));
        assert!(!covers(|it| it.nodes[1].set_fate(Fate::Dead)));
        assert!(!covers(|it| it.keyspaces[0].lost_majority.push(0)));
        assert!(!covers(|it| it.keyspaces[0].new_factor.push('1')));
        assert!(!covers(|it| it.keyspaces[0].name.push('x')));
    }
}
