//! Replica placement: which nodes hold each tablet, and what moves when the nodes change.
//!
//! [`place`] computes a [`Placement`], the ordered list of replicas (*preference list*) of each
//! tablet (a range of the token ring). Its inputs are the nodes with their weights,
//! datacenters and racks, the replication factor, and the current replicas. It is deterministic and
//! independent of the order of the nodes, so every node derives the same placement from the
//! metadata log.
//!
//! The serde names of these types are a stored JSON format and must not change.
//!
//! # Guarantees
//!
//! 1. **Distinct nodes, spread over zones.** A rack holds 2 more replicas of a tablet than another
//!    rack in its datacenter only if that rack has no unused node. In particular, no rack gets a
//!    second replica while another has none. With [`ReplicationFactor::Total`], the same rule
//!    applies to datacenters.
//! 2. **Shares by weight.** Each node holds its fair share, rounded down or up. The share is
//!    proportional to its weight as far as rule 1 allows; the `fair_share` module defines it. With
//!    at least 32 replicas per node, the rounding error is within 1/32 (3.2%).
//! 3. **Fewest moves.** Starting from the current replicas, no placement that satisfies rules 1 and
//!    2 copies fewer replicas.
//! 4. **Balanced order.** Each node is first in a list (the primary) in proportion to its number of
//!    replicas, rounded down or up, and likewise for each later position. Position by position, the
//!    balanced order that changes the fewest lists is chosen.
//! 5. **Invalid input is rejected.** Too few nodes, a duplicate node or a weight out of range
//!    yields a typed error and no placement.
//!
//! Placement treats all tablets as equal in size and load, which hashing the keys approximates.
//! The `balance` module corrects for the differences.
//!
//! # Why minimum-cost flow
//!
//! Three algorithms were compared on 60 random changes of each kind, with 4 to 29 nodes of weight
//! 50 to 200, 1 to 5 racks, replication factors 1 to 5 and 256 tablets, on a machine with 2 cores.
//! The first 4 rows show the replica moves as a multiple of the minimum: over all changes, and in
//! parentheses for the worst change of more than 20 moves.
//!
//! | | minimum-cost flow | greedy | rendezvous |
//! | --- | --- | --- | --- |
//! | join | 1.00 | 1.16 (1.65) | 1.16 (1.73) |
//! | leave | 1.00 | 1.05 (1.29) | 1.12 (1.88) |
//! | replace | 1.00 | 1.05 (1.25) | 1.66 (3.00) |
//! | double a weight | 1.00 | 1.29 (1.63) | 1.23 (2.46) |
//! | largest share error | under 1 replica | 4 replicas | 74 replicas |
//! | time | 0.8 to 1.1 ms | 0.5 to 0.9 ms | 0.3 to 0.6 ms |
//!
//! Weighted rendezvous hashing, with the load bounded at 1.05 x the share, needs no previous
//! placement. But the previous placement is available here, and the load bound conflicts with zone
//! spreading. The greedy balancer, which swaps through a third node when it is stuck, needs more
//! moves and sometimes ends unbalanced without detecting it. The flow is optimal by construction,
//! and the tests verify that no cycle of swaps would save a copy.
//!
//! Tolerating a 5% error in the shares would save some moves. On 2500 random clusters, exact
//! shares cost 4% more moves for a join, 1% for a leave, none for a replacement and 8% for a
//! weight change. Shares are exact anyway, because tolerated errors would never be corrected, and a
//! weight change of 4% should have an effect.
//!
//! # Example
//! ```
//! use treering_replication::base::{ids::{NodeId, TabletId}, token::Tablets};
//! use treering_replication::placement::{NodeSpec, ReplicationFactor, Request, Shares, place};
//!
//! let mut nodes: Vec<NodeSpec> = (1..=4)
//!     .map(|id| NodeSpec::new(NodeId(id), 100, "east", if id % 2 == 0 { "a" } else { "b" }))
//!     .collect();
//! let factor = ReplicationFactor::Total(2);
//! let tablets = Tablets::new(256)?;
//! let before = place(&Request { nodes: &nodes, factor: &factor, tablets, holders: &[] })?;
//! assert_eq!(before.replicas(TabletId(7)).len(), 2);
//!
//! // A node with twice the weight joins rack a, which holds one replica of each tablet. Half of
//! // those replicas move to the new node, and nothing else moves.
//! nodes.push(NodeSpec::new(NodeId(5), 200, "east", "a"));
//! let holders = before.holders();
//! let after = place(&Request { nodes: &nodes, factor: &factor, tablets, holders: &holders })?;
//! let is_new = |tablet, node: &&NodeId| !before.replicas(tablet).contains(node);
//! let copied: Vec<NodeId> = after
//!     .lists()
//!     .flat_map(|(tablet, list)| list.iter().filter(move |node| is_new(tablet, node)))
//!     .copied()
//!     .collect();
//! assert_eq!(copied, [NodeId(5); 128]);
//! println!("{}", Shares::of(&after, &nodes, &factor)?);
//! # Ok::<(), treering_replication::Error>(())
//! ```

mod assign;
mod fair_share;
mod flow;
mod map;
mod order;
mod shares;
mod wire;
mod zones;

pub use map::Placement;
pub use shares::{Share, Shares};
pub(crate) use zones::Spread;
pub use zones::{NODE_COUNT_MAX, NodeSpec, REPLICA_COUNT_MAX, ReplicationFactor, WEIGHT_MAX};

use crate::base::error::{Error, Result};
use crate::base::ids::NodeId;
use crate::base::token::Tablets;
use zones::Zones;

// The released name.
#[doc(hidden)]
pub use zones::NodeSpec as Node;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::ReplicationFactor as Factor;

/// Maximum value of tablets x nodes. Computing a placement takes about 40 bytes per such pair.
pub const PAIR_COUNT_MAX: u64 = 1 << 24;

/// The input to [`place`].
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The nodes of the cluster, including draining ones (weight 0). Omit removed nodes.
    pub nodes: &'a [NodeSpec],
    /// The number of replicas per tablet.
    pub factor: &'a ReplicationFactor,
    /// The division of the token ring into tablets.
    pub tablets: Tablets,
    /// The current replicas of each tablet, primary first (see [`Placement::holders`]). The lists
    /// may have any length. Empty for a new keyspace.
    pub holders: &'a [&'a [NodeId]],
}

/// Computes the placement that gives each node its fair share with the fewest moves.
///
/// # Errors
/// - [`Error::TooFewNodes`]: the replication factor exceeds the number of nodes with a nonzero
///   weight, overall or in a datacenter.
/// - [`Error::NodeTwice`]: a node id is listed twice.
/// - [`Error::InvalidSetting`]: a weight, the replication factor, the number of nodes or tablets x
///   nodes is out of range, every weight is 0, or `holders` has the wrong number of tablets.
///
/// # Cost
/// A few milliseconds for 1024 tablets on 9 nodes, and 0.1 s and 15 MB for 4096 tablets on 64
/// nodes. The largest input, 65536 tablets on 256 nodes, takes 6 to 8 s and 700 MB, so do not call
/// this on a thread that serves requests.
pub fn place(request: &Request<'_>) -> Result<Placement> {
    place_within(request, &Limits::new())
}

/// The most replicas of a keyspace that some nodes should hold.
pub(crate) type Limits = std::collections::BTreeMap<NodeId, u32>;

/// Like [`place`], with `limits`. The replication factor and the spread take precedence over them.
pub(crate) fn place_within(request: &Request<'_>, limits: &Limits) -> Result<Placement> {
    let zones = Zones::new(request.nodes, request.factor)?;
    let tablet_count = request.tablets.count();
    let current_tablet_count = request.holders.len();
    if current_tablet_count != 0 && current_tablet_count != tablet_count as usize {
        let detail = format!(
            "cannot change the number of tablets from {current_tablet_count} to {tablet_count}"
        );
        return Err(Error::invalid_setting("tablets", detail));
    }
    let pair_count = zones.nodes.len() as u64 * u64::from(tablet_count);
    if pair_count > PAIR_COUNT_MAX {
        let detail = format!("must be at most {PAIR_COUNT_MAX}, got {pair_count}");
        return Err(Error::invalid_setting("tablets x nodes", detail));
    }
    let shares = fair_share::fair_shares(&zones, tablet_count, limits);
    let holders = assign::assign(&zones, &shares, request.tablets, request.holders);
    let lists = order::preference_lists(&zones, request.tablets, holders, request.holders);
    // `Zones::new` has checked that the count is at most `REPLICA_COUNT_MAX`.
    Placement::from_lists(request.tablets, zones.replica_count as u16, lists)
}
