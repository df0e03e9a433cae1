//! Confirms the leaders of many groups with one message to each peer.
//!
//! ReadIndex needs one fact from a majority: after the read arrived, they were still in the
//! leader's term. A leader therefore *claims* its term, and a follower returns the claims that
//! hold. Neither side steps its Raft state machine, and no clock is involved.

use crate::base::coding::{put_varint, take_varint};
use crate::base::ids::{Epoch, NodeId, RangeId};
use crate::raft::consensus::config::Member;
use bytes::Bytes;

/// The statement that `member` is a replica of `range` in `term`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Claim {
    pub(crate) range: RangeId,
    pub(crate) term: u64,
    pub(crate) member: Member,
}

/// The claims of one round, for one node or from it.
#[derive(Debug)]
pub(crate) struct Claims {
    pub(crate) round: u64,
    pub(crate) claims: Vec<Claim>,
}

impl Claims {
    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        put_varint(bytes, self.round);
        for Claim { range, term, member } in &self.claims {
            // The recipient or the sender is the member's node.
            for number in [range.0.into(), *term, member.created()] {
                put_varint(bytes, number);
            }
        }
    }

    /// Decodes the claims about the members on `node`. Returns `None` if they are malformed.
    pub(crate) fn decode(bytes: &Bytes, node: NodeId) -> Option<Claims> {
        let rest = &mut &bytes[..];
        let (round, mut claims) = (take_varint(rest)?, Vec::with_capacity(rest.len() / 3));
        while !rest.is_empty() {
            let (range, term) = (RangeId(take_varint(rest)?.try_into().ok()?), take_varint(rest)?);
            let member = Member::new(node, Epoch(take_varint(rest)?));
            claims.push(Claim { range, term, member });
        }
        Some(Claims { round, claims })
    }
}

/// The round that the groups of an engine are adding their claims to.
#[derive(Debug, Default)]
pub(crate) struct OpenRound {
    /// `None` while no claim waits to be sent.
    pub(crate) id: Option<u64>,
    by_peer: Vec<(NodeId, Vec<Claim>)>,
}

impl OpenRound {
    pub(crate) fn add(&mut self, claim: Claim) {
        let node = claim.member.node();
        match self.by_peer.iter_mut().find(|(peer, _)| *peer == node) {
            Some((_, claims)) => claims.push(claim),
            None => self.by_peer.push((node, vec![claim])),
        }
    }

    /// Closes the round, and returns the claims for each peer.
    pub(crate) fn close(&mut self) -> impl Iterator<Item = (NodeId, Claims)> {
        let round = self.id.take().unwrap_or_default();
        self.by_peer.drain(..).map(move |(peer, claims)| (peer, Claims { round, claims }))
    }
}
