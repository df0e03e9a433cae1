//! Steps one node by hand, to report corruption or to delay the response of its store.

use super::fixture::Fixture;
use crate::common::process;
use treering_replication::base::ids::NodeId;
use treering_replication::node::Input;
use treering_replication::protocol::{Output, RequestId};
use treering_replication::request::Request;
use treering_replication::storage::{ColumnFamily, Span};

/// The id of the request of [`Fixture::submit_with_slow_store`].
pub(crate) const SLOW_REQUEST: RequestId = RequestId(u64::MAX);

impl Fixture {
    /// Passes `input` to a node and performs its outputs. Returns the store's results, undelivered.
    pub(crate) fn step(&mut self, node: u64, input: Input) -> Vec<Input> {
        let (id, mut responses) = (NodeId(node), Vec::new());
        let mut messages = Vec::new();
        for output in process(&mut self.mini, id, [input]) {
            match output {
                Output::Store { ticket, request } => {
                    let result = self.mini.nodes[&id].1.execute(&request);
                    responses.push(Input::Stored { ticket, result });
                }
                Output::Respond { id, response } => self.mini.record_response(id, response),
                Output::Send { to, .. } if self.mini.cut.contains(&(id, to)) => {}
                Output::Send { to, message } => messages.push((to, message)),
                other => panic!("unexpected output {other:?}"),
            }
        }
        messages.into_iter().for_each(|(to, message)| self.mini.deliver(id, to, message));
        responses
    }

    /// Delivers `events`, and the store's responses that follow. Returns the number of those.
    pub(crate) fn deliver(&mut self, node: u64, events: Vec<Input>) -> usize {
        let deliver = |event| {
            let next = self.step(node, event);
            next.len() + self.deliver(node, next)
        };
        events.into_iter().map(deliver).sum()
    }

    pub(crate) fn report_corruption(&mut self, node: u64, family: ColumnFamily, span: Span) {
        self.deliver(node, vec![Input::Corruption { family, span }]);
    }

    /// Submits a request, and returns the responses to its first store requests.
    pub(crate) fn submit_with_slow_store(&mut self, node: u64, request: Request) -> Vec<Input> {
        let responses =
            self.step(node, Input::Request { id: SLOW_REQUEST, keyspace: self.keyspace, request });
        assert!(!responses.is_empty());
        responses
    }
}
