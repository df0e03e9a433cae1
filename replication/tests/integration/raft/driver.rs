//! Steps one node by hand, to report corruption or to delay the response of its store.

use super::fixture::Fixture;
use treering_replication::base::ids::NodeId;
use treering_replication::engine::{Action, Now, OrderedRequest, RequestId};
use treering_replication::node::{Event, Node};

/// The id of the request of [`Fixture::submit_with_slow_store`].
pub(crate) const SLOW_REQUEST: RequestId = RequestId(u64::MAX);

impl Fixture {
    /// Runs `step` and executes its actions. Returns the store's responses, undelivered.
    pub(crate) fn step(
        &mut self,
        node: u64,
        step: impl FnOnce(&mut Node, Now, &mut Vec<Action>),
    ) -> Vec<Event> {
        let (id, mut actions, mut responses) = (NodeId(node), Vec::new(), Vec::new());
        let now = Now { steady_us: self.mini.now_us, wall_us: self.mini.wall_ms(id) * 1000 };
        step(&mut self.mini.nodes.get_mut(&id).unwrap().0, now, &mut actions);
        let mut messages = Vec::new();
        for action in actions {
            match action {
                Action::Store { ticket, call } => {
                    let reply = self.mini.nodes[&id].1.carry_out(&call);
                    responses.push(Event::Stored { ticket, reply });
                }
                Action::Send { to, .. } if self.mini.cut.contains(&(id, to)) => {}
                Action::Send { to, message } => messages.push((to, message)),
                other => panic!("unexpected action {other:?}"),
            }
        }
        messages.into_iter().for_each(|(to, message)| self.mini.deliver(id, to, message));
        responses
    }

    /// Delivers `events`, and the store's responses that follow. Returns the number of those.
    pub(crate) fn deliver(&mut self, node: u64, events: Vec<Event>) -> usize {
        let deliver = |event| {
            let next = self.step(node, |node, now, actions| node.step_into(now, event, actions));
            next.len() + self.deliver(node, next)
        };
        events.into_iter().map(deliver).sum()
    }

    /// Submits a request, and returns the responses to its first store requests.
    pub(crate) fn submit_with_slow_store(
        &mut self,
        node: u64,
        request: OrderedRequest,
    ) -> Vec<Event> {
        let id = (SLOW_REQUEST, self.keyspace);
        let responses =
            self.step(node, |node, now, actions| node.step_ordered(now, id, request, actions));
        assert!(!responses.is_empty());
        responses
    }
}
