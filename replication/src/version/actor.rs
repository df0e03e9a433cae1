//! The names under which a node assigns dots.
//!
//! A node has one write counter, but puts a different node id into a dot for each [`Actor`].
//! Version vectors and watermarks therefore track the three kinds of writes separately:
//!
//! - A sloppy write may exist only on substitutes, so a watermark needs more proof to cover it.
//!   That must not delay the purging of strict writes.
//! - A dot covers all earlier writes of its actor to the same key. A node keeps the records that it
//!   holds as a substitute apart from those of its replicas, so neither includes the other's
//!   writes.

use super::dot::{Dot, Incarnation};
use crate::base::ids::NodeId;

/// The actor is stored in the bits of a node id above these. Ids are assigned in sequence.
const NODE_BITS: u32 = 32;

/// The role in which a node assigns a dot.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Actor {
    /// A replica that coordinates a strict write.
    Strict = 0,
    /// A replica that coordinates a sloppy write.
    Sloppy = 1,
    /// A substitute that coordinates a sloppy write, because no replica can.
    Substitute = 2,
}

impl Dot {
    /// Returns the dot with the same node, incarnation and counter under another actor.
    #[inline]
    pub(crate) fn with_actor(self, actor: Actor) -> Dot {
        let node = self.incarnation.node.0 & ((1 << NODE_BITS) - 1);
        let node = NodeId(node | (actor as u64) << NODE_BITS);
        Dot { incarnation: Incarnation { node, ..self.incarnation }, ..self }
    }

    /// Returns whether the dot belongs to a sloppy write.
    pub(crate) fn is_sloppy(self) -> bool {
        self != self.with_actor(Actor::Strict)
    }
}
