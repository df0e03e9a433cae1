//! The configuration of a group, and the changes that make it follow the cluster state.

use crate::base::ids::{Epoch, NodeId};
use crate::cluster::{Phase, Tablet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const EPOCH_BITS: u32 = 40;

/// The Raft id of a replica: its node, and the low bits of the epoch in which it was created.
///
/// A node that leaves a group deletes its log and its votes. If it returns, it is a new member.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Member(pub(crate) u64);

impl Member {
    pub(crate) fn new(node: NodeId, created: Epoch) -> Member {
        Member(node.0 << EPOCH_BITS | created.0 & ((1 << EPOCH_BITS) - 1))
    }

    pub(crate) fn node(self) -> NodeId {
        NodeId(self.0 >> EPOCH_BITS)
    }

    /// Returns the bits of the epoch.
    pub(crate) fn created(self) -> u64 {
        self.0 & ((1 << EPOCH_BITS) - 1)
    }
}

/// The members of a group. A configuration entry of the log holds the whole new value.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Config {
    /// The `since` epoch of the tablet state that led to this configuration. A leader with an older
    /// cluster state must not change it.
    pub(crate) epoch: Epoch,
    pub(crate) voters: BTreeSet<Member>,
    /// The previous voters during joint consensus, and otherwise empty.
    pub(crate) outgoing: BTreeSet<Member>,
    pub(crate) learners: BTreeSet<Member>,
}

impl Config {
    pub(crate) fn of_voters(epoch: Epoch, voters: impl IntoIterator<Item = Member>) -> Config {
        Config { epoch, voters: voters.into_iter().collect(), ..Config::default() }
    }

    /// Returns whether a group could have this configuration. Used to validate decoded data.
    pub(crate) fn is_valid(&self) -> bool {
        !self.voters.is_empty()
            && !self.contains(Member(0))
            && !self.learners.iter().any(|learner| self.is_voter(*learner))
    }

    pub(crate) fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    pub(crate) fn is_voter(&self, member: Member) -> bool {
        self.voters.contains(&member) || self.outgoing.contains(&member)
    }

    /// Returns the voters, and the outgoing ones that are no longer among them.
    pub(crate) fn all_voters(&self) -> impl Iterator<Item = Member> {
        let leaving = self.outgoing.iter().filter(|member| !self.voters.contains(member));
        self.voters.iter().chain(leaving).copied()
    }

    pub(crate) fn contains(&self, member: Member) -> bool {
        self.is_voter(member) || self.learners.contains(&member)
    }

    /// Returns whether the members for which `counts` holds can elect a leader and commit.
    pub(crate) fn has_majority(&self, counts: impl Fn(Member) -> bool) -> bool {
        let is_majority =
            |set: &BTreeSet<Member>| 2 * set.iter().filter(|it| counts(**it)).count() > set.len();
        is_majority(&self.voters) && (!self.is_joint() || is_majority(&self.outgoing))
    }

    /// Returns whether `nodes` are the only voters.
    pub(crate) fn has_voters(&self, nodes: &[NodeId]) -> bool {
        !self.is_joint()
            && self.voters.len() == nodes.len()
            && self.voters.iter().all(|voter| nodes.contains(&voter.node()))
    }

    /// Returns the next configuration on the way to `tablet`, or `None` if no change is due.
    pub(crate) fn next(&self, tablet: &Tablet) -> Option<Config> {
        let replicas = tablet.members();
        let ([old, new], epoch) = (replicas.write, replicas.since);
        if self.is_joint() {
            return Some(Config { outgoing: BTreeSet::new(), ..self.clone() });
        }
        if epoch < self.epoch {
            return None;
        }
        if new.is_empty() && self.learners.is_empty() {
            return None;
        }
        if tablet.phase() == Phase::Switched {
            let member = |node: &NodeId| {
                self.voters.iter().chain(&self.learners).copied().find(|it| it.node() == *node)
            };
            let voters: BTreeSet<Member> = new.iter().map(member).collect::<Option<_>>()?;
            if voters == self.voters {
                // The switch may be repeated after a recovery of the metadata. Committing its epoch
                // proves that these voters are current.
                return (self.epoch < epoch).then(|| Config::of_voters(epoch, voters));
            }
            let (outgoing, learners) = (self.voters.clone(), BTreeSet::new());
            return Some(Config { epoch, voters, outgoing, learners });
        }
        let joining = new.iter().filter(|node| !old.contains(node));
        let learners: BTreeSet<Member> = joining.map(|node| Member::new(*node, epoch)).collect();
        (learners != self.learners).then(|| Config { epoch, learners, ..self.clone() })
    }
}
