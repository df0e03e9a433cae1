//! Acknowledges the records of peers. The writes that complete with one sync share a message.

use crate::base::ids::NodeId;
use crate::cluster::Feature;
use crate::protocol::{EngineContext, shard_of_id};
use crate::quorum::message::{Records, StoreStatus};
use crate::quorum::wire::{put_replicated, put_synced};

/// Keeps a message within the 256 bytes that a full queue of the server's links still accepts.
const ID_COUNT_MAX: usize = 28;

/// The synced requests of peers that have completed in the current step.
#[derive(Debug, Default)]
pub(crate) struct Acks(Vec<(NodeId, u64)>);

impl Acks {
    /// Responds to the request `id`, at the latest in the next [`Acks::flush`].
    #[inline(always)]
    pub(super) fn send(
        &mut self,
        cx: &mut EngineContext<'_>,
        (node, id): (NodeId, u64),
        status: StoreStatus,
        siblings: Option<&Records>,
    ) {
        match status == StoreStatus::SYNCED && siblings.is_some_and(Records::is_empty) {
            true => self.0.push((node, id)),
            false => cx.send_all([node], |bytes| put_replicated(bytes, id, status, siblings)),
        }
    }

    /// Sends the collected responses. It must end every step in which a job can finish.
    #[inline]
    pub(crate) fn flush(&mut self, cx: &mut EngineContext<'_>) {
        if !self.0.is_empty() {
            self.send_batches(cx);
        }
    }

    fn send_batches(&mut self, cx: &mut EngineContext<'_>) {
        for (node, ids) in batches(&mut self.0) {
            if ids.len() > 1 && cx.peers.supports(node, Feature::Batches) {
                cx.send_all([node], |bytes| put_synced(bytes, ids));
                continue;
            }
            for id in ids {
                let no_siblings = Records::new();
                cx.send_all([node], |bytes| {
                    put_replicated(bytes, id, StoreStatus::SYNCED, Some(&no_siblings))
                });
            }
        }
        self.0.clear();
    }
}

/// Divides request ids into messages, each for one shard of one node.
fn batches(
    requests: &mut [(NodeId, u64)],
) -> impl Iterator<Item = (NodeId, impl ExactSizeIterator<Item = u64>)> {
    let recipient = |&(node, id): &(NodeId, u64)| (node, shard_of_id(id));
    requests.sort_by_key(recipient);
    let runs = requests.chunk_by(move |one, next| recipient(one) == recipient(next));
    let batches = runs.flat_map(|run| run.chunks(ID_COUNT_MAX));
    batches.map(|batch| (batch[0].0, batch.iter().map(|(_, id)| *id)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::ShardPosition;

    #[test]
    fn batches_are_bounded_and_never_mix_shards() {
        let [one, two] = [1, 2].map(|index| ShardPosition { index, count: 2 }.first_id(7));
        let ids = (0..30).flat_map(|number| [two + number, one + number]);
        let mut requests: Vec<_> = ids.map(|id| (NodeId(1), id)).collect();
        let batches: Vec<Vec<u64>> = batches(&mut requests).map(|it| it.1.collect()).collect();
        let expected = [one..one + 28, one + 28..one + 30, two..two + 28, two + 28..two + 30];
        assert_eq!(batches, expected.map(Vec::from_iter));
    }
}
