//! Validates client requests, and passes them to the engine of their keyspace.

use super::host::{EngineHost, NodeState};
use crate::base::ids::KeyspaceId;
use crate::engine::{
    Action, Level, OrderedRequest, OrderedResponse, QuorumMode, Read, Request, RequestError,
    RequestId, Write,
};

fn missing_engine(node: NodeState<'_>, keyspace: KeyspaceId) -> RequestError {
    RequestError::invalid(match node.cluster.keyspace(keyspace) {
        Ok(state) => format!(
            "the keyspace uses the replication engine {:?}, which this node does not have",
            state.settings().engine
        ),
        Err(_) => format!("keyspace {keyspace} is not known on this node"),
    })
}

impl EngineHost {
    pub(super) fn ordered_request(
        &mut self,
        node: NodeState<'_>,
        (id, keyspace): (RequestId, KeyspaceId),
        request: OrderedRequest,
        actions: &mut Vec<Action>,
    ) {
        let error = match request.check() {
            Err(error) => error,
            _ if self.identity.process() == 0 => RequestError::Overloaded { retry_after_ms: 50 },
            _ if !self.engines.contains_key(&keyspace) => missing_engine(node, keyspace),
            _ => {
                return self.with_engine(node, keyspace, actions, |engine, cx| {
                    engine.ordered_request(cx, id, request)
                });
            }
        };
        self.ordered_responses.push((id, OrderedResponse::Refused(error)));
    }

    pub(super) fn request(
        &mut self,
        node: NodeState<'_>,
        (id, keyspace): (RequestId, KeyspaceId),
        mut request: Request,
        mode: QuorumMode,
        actions: &mut Vec<Action>,
    ) {
        let mut reject = |error| {
            let response = crate::engine::Response::Refused(error);
            actions.push(Action::Answer { request: id, answer: response });
        };
        // Only the first incarnation is required here. Later ones affect only the assignment of
        // dots, so the node keeps serving between them.
        if self.identity.process() == 0 {
            return reject(RequestError::Overloaded { retry_after_ms: 50 });
        }
        let checked = match &request {
            Request::Write(write) if mode == QuorumMode::Group => {
                let state = node.cluster.keyspace(keyspace);
                let state = state.map_err(|_| missing_engine(node, keyspace));
                state.and_then(|state| write.check_group(state.settings().tablets))
            }
            _ => request.check(),
        };
        if let Err(error) = checked {
            return reject(error);
        }
        if matches!(&request, Request::Write(Write { taken: Some(_), .. })) {
            return reject(RequestError::invalid(
                "the write's `taken` field is reserved for nodes; leave it unset",
            ));
        }
        let Some(engine) = self.engines.get(&keyspace) else {
            return reject(missing_engine(node, keyspace));
        };
        let capabilities = engine.capabilities();
        let mut lacks_reverse = false;
        if let Request::Read(read) = &mut request
            && !engine.supports_page_limits()
        {
            lacks_reverse = read.what.is_reverse();
            read.what.keep_only_byte_limit();
        }
        let (level, has_context, is_scan) = match &request {
            Request::Write(write) => {
                (write.level, write.entries.iter().any(|entry| entry.seen.is_some()), false)
            }
            Request::Read(read) => {
                (read.level, false, matches!(read.what, crate::engine::ReadTarget::Span { .. }))
            }
        };
        let missing_feature = match level {
            Level::Linearizable if !capabilities.linearizable => {
                Some("linearizable reads and writes")
            }
            Level::LocalQuorum | Level::EachQuorum if !capabilities.datacenters => {
                Some("datacenter-aware consistency levels")
            }
            _ if has_context && !capabilities.siblings => Some("contexts"),
            _ if is_scan && !capabilities.scans => Some("scans"),
            _ if lacks_reverse => Some("reverse scans"),
            _ => None,
        };
        if let Some(missing_feature) = missing_feature {
            let settings = node.cluster.keyspace(keyspace).map(|keyspace| keyspace.settings());
            let name = settings.map_or("", |settings| &settings.engine);
            let detail = format!(
                "the replication engine {name:?} of this keyspace does not support \
                 {missing_feature}"
            );
            return reject(RequestError::invalid(detail));
        }
        let retry_ms = node.cluster.keyspace(keyspace).map_or(0, |it| it.settings().retry_ms);
        let (Request::Write(Write { timeout_ms, .. }) | Request::Read(Read { timeout_ms, .. })) =
            &mut request;
        // The protocol assumes that no message of a request is in flight for longer than
        // `retry_ms`.
        *timeout_ms = (*timeout_ms).min(retry_ms);
        self.with_engine(node, keyspace, actions, |engine, cx| {
            engine.request_in_mode(cx, id, request, mode)
        });
    }
}
