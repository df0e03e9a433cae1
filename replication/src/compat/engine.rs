//! The released engine interface, and adapters between it and the current one in both directions.

pub use super::request::{
    OrderedRequest, OrderedResponse, Page, QuorumMode, Read, ReadTarget, Request, Response, Write,
    WriteReceipt,
};
pub use crate::protocol::{
    DirectReads, EngineContext, Identity, MessageClassifier, MessageSubject, Now, RequestId,
    SHARD_COUNT_MAX, Ticket, Timers,
};
pub use crate::request::{
    CHANGES_WAIT_MS_MAX, ChangePage, ChangesRequest, Condition, ENTRY_COUNT_MAX, Entry,
    Expectation, KeyChange, Level, LogHint, PAGE_BYTES_MAX, RESULT_BYTES_MAX, ReadEntry,
    RequestError, Step, TRANSACTION_BYTES_MAX, Transaction, TransactionResult, VALUE_BYTES_MAX,
    Value, Verdict, Version, VersionedValue, WRITE_BYTES_MAX,
};
// The names in 0.1.0.
pub use self::{
    EngineContext as Scope, ReadEntry as Found, ReadTarget as What, RequestError as Refusal,
    Response as Answer, WriteReceipt as Receipt,
};

use super::request::Submission;
use super::store::{
    ColumnFamily, StoreError, StoreRequest, StoreResponse, from_released, to_released,
};
use crate::base::ids::{Epoch, NodeId};
use crate::cluster::Command;
use crate::storage::{self, Span, StoreResult};
use crate::{protocol, request};
use bytes::Bytes;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    Send { to: NodeId, message: Bytes },
    Store { ticket: Ticket, call: StoreRequest },
    Answer { request: RequestId, answer: Response },
    Propose(Command),
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Capabilities {
    pub siblings: bool,
    pub linearizable: bool,
    pub datacenters: bool,
    pub scans: bool,
}

#[doc(hidden)]
impl EngineContext<'_> {
    pub fn store(&mut self, token: u64, request: StoreRequest) {
        self.request_store(token, request.into());
    }

    pub fn respond(&mut self, request: RequestId, response: Response) {
        self.send_response(request, response.into());
    }

    pub fn respond_ordered(&mut self, request: RequestId, response: OrderedResponse) {
        self.send_response(request, response.into());
    }
}

fn reject_mode(cx: &mut EngineContext<'_>, id: RequestId, mode: QuorumMode) {
    let feature = if mode == QuorumMode::Group { "groups of writes" } else { "sloppy quorums" };
    let error = RequestError::unsupported(&cx.keyspace().settings().engine, feature);
    cx.respond_error(id, error);
}

fn reject_without_versions(cx: &mut EngineContext<'_>, id: RequestId) {
    let settings = cx.keyspace().settings();
    cx.respond_error(id, RequestError::no_versions(&settings.name, &settings.engine));
}

pub trait Engine: std::fmt::Debug {
    fn capabilities(&self) -> Capabilities;

    fn message_classifier(&self) -> Option<MessageClassifier> {
        None
    }

    fn supports_page_limits(&self) -> bool {
        false
    }

    fn start(&mut self, cx: &mut EngineContext<'_>);

    fn request(&mut self, cx: &mut EngineContext<'_>, id: RequestId, request: Request);

    fn request_in_mode(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: RequestId,
        request: Request,
        mode: QuorumMode,
    ) {
        match mode {
            QuorumMode::Default | QuorumMode::Strict => self.request(cx, id, request),
            QuorumMode::Sloppy | QuorumMode::Group => reject_mode(cx, id, mode),
        }
    }

    fn ordered_request(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: RequestId,
        _request: OrderedRequest,
    ) {
        reject_without_versions(cx, id);
    }

    fn receive(&mut self, cx: &mut EngineContext<'_>, from: NodeId, epoch: Epoch, message: Bytes);

    fn stored(
        &mut self,
        cx: &mut EngineContext<'_>,
        token: u64,
        response: Result<StoreResponse, StoreError>,
    );

    fn wake(&mut self, cx: &mut EngineContext<'_>, token: u64);

    fn cluster_changed(&mut self, cx: &mut EngineContext<'_>);

    fn other_keyspace_changed(&mut self, cx: &mut EngineContext<'_>) {
        self.cluster_changed(cx);
    }

    fn corruption_found(
        &mut self,
        _cx: &mut EngineContext<'_>,
        _family: ColumnFamily,
        _span: &Span,
    ) {
    }

    fn has_started(&self) -> bool {
        true
    }

    fn dropped(&mut self, cx: &mut EngineContext<'_>);

    fn direct_reads(&self) -> Option<Arc<dyn DirectReads>> {
        None
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}

/// A released engine behind the current interface.
#[derive(Debug)]
struct ReleasedEngine(Box<dyn Engine + Send>);

impl From<Box<dyn Engine + Send>> for Box<dyn protocol::Engine + Send> {
    fn from(engine: Box<dyn Engine + Send>) -> Self {
        Box::new(ReleasedEngine(engine))
    }
}

impl protocol::Engine for ReleasedEngine {
    fn capabilities(&self) -> protocol::Capabilities {
        let Capabilities { siblings, linearizable, datacenters, scans } = self.0.capabilities();
        // The engine itself rejects the requests that it does not support.
        let (sloppy_quorums, groups, versions) = (true, true, true);
        let reverse_scans = self.0.supports_page_limits();
        protocol::Capabilities {
            siblings,
            linearizable,
            datacenters,
            scans,
            reverse_scans,
            sloppy_quorums,
            groups,
            versions,
            distributed_transactions_and_feeds: false,
        }
    }

    fn request(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: RequestId,
        mut request: request::Request,
    ) {
        if let request::Request::Read(read) = &mut request
            && read.session.is_none()
            && !self.0.supports_page_limits()
        {
            read.target.keep_only_byte_limit();
        }
        match request.into() {
            Submission::Plain(request, mode) => self.0.request_in_mode(cx, id, request, mode),
            Submission::Ordered(request) => self.0.ordered_request(cx, id, request),
        }
    }

    fn stored(&mut self, cx: &mut EngineContext<'_>, token: u64, result: StoreResult) {
        self.0.stored(cx, token, to_released(result))
    }

    fn corruption_found(
        &mut self,
        cx: &mut EngineContext<'_>,
        family: storage::ColumnFamily,
        span: &Span,
    ) {
        self.0.corruption_found(cx, family.into(), span)
    }

    fn message_classifier(&self) -> Option<MessageClassifier> {
        self.0.message_classifier()
    }

    fn start(&mut self, cx: &mut EngineContext<'_>) {
        self.0.start(cx)
    }

    fn receive(&mut self, cx: &mut EngineContext<'_>, from: NodeId, epoch: Epoch, message: Bytes) {
        self.0.receive(cx, from, epoch, message)
    }

    fn wake(&mut self, cx: &mut EngineContext<'_>, token: u64) {
        self.0.wake(cx, token)
    }

    fn cluster_changed(&mut self, cx: &mut EngineContext<'_>) {
        self.0.cluster_changed(cx)
    }

    fn other_keyspace_changed(&mut self, cx: &mut EngineContext<'_>) {
        self.0.other_keyspace_changed(cx)
    }

    fn has_started(&self) -> bool {
        self.0.has_started()
    }

    fn dropped(&mut self, cx: &mut EngineContext<'_>) {
        self.0.dropped(cx)
    }

    fn direct_reads(&self) -> Option<Arc<dyn DirectReads>> {
        self.0.direct_reads()
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.0.gauges()
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        self.0.counters()
    }
}

/// The built-in engines implement the released interface too.
impl<T: protocol::Engine> Engine for T {
    fn capabilities(&self) -> Capabilities {
        let protocol::Capabilities { siblings, linearizable, datacenters, scans, .. } =
            protocol::Engine::capabilities(self);
        Capabilities { siblings, linearizable, datacenters, scans }
    }

    fn supports_page_limits(&self) -> bool {
        protocol::Engine::capabilities(self).reverse_scans
    }

    fn request(&mut self, cx: &mut EngineContext<'_>, id: RequestId, request: Request) {
        protocol::Engine::request(self, cx, id, request.into())
    }

    fn request_in_mode(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: RequestId,
        request: Request,
        mode: QuorumMode,
    ) {
        let capabilities = protocol::Engine::capabilities(self);
        match mode {
            QuorumMode::Sloppy if !capabilities.sloppy_quorums => reject_mode(cx, id, mode),
            QuorumMode::Group if !capabilities.groups => reject_mode(cx, id, mode),
            _ => protocol::Engine::request(self, cx, id, request.in_mode(mode)),
        }
    }

    fn ordered_request(
        &mut self,
        cx: &mut EngineContext<'_>,
        id: RequestId,
        request: OrderedRequest,
    ) {
        match protocol::Engine::capabilities(self).versions {
            true => protocol::Engine::request(self, cx, id, request.into()),
            false => reject_without_versions(cx, id),
        }
    }

    fn stored(
        &mut self,
        cx: &mut EngineContext<'_>,
        token: u64,
        response: Result<StoreResponse, StoreError>,
    ) {
        protocol::Engine::stored(self, cx, token, from_released(response))
    }

    fn corruption_found(&mut self, cx: &mut EngineContext<'_>, family: ColumnFamily, span: &Span) {
        protocol::Engine::corruption_found(self, cx, family.into(), span)
    }

    fn message_classifier(&self) -> Option<MessageClassifier> {
        protocol::Engine::message_classifier(self)
    }

    fn start(&mut self, cx: &mut EngineContext<'_>) {
        protocol::Engine::start(self, cx)
    }

    fn receive(&mut self, cx: &mut EngineContext<'_>, from: NodeId, epoch: Epoch, message: Bytes) {
        protocol::Engine::receive(self, cx, from, epoch, message)
    }

    fn wake(&mut self, cx: &mut EngineContext<'_>, token: u64) {
        protocol::Engine::wake(self, cx, token)
    }

    fn cluster_changed(&mut self, cx: &mut EngineContext<'_>) {
        protocol::Engine::cluster_changed(self, cx)
    }

    fn other_keyspace_changed(&mut self, cx: &mut EngineContext<'_>) {
        protocol::Engine::other_keyspace_changed(self, cx)
    }

    fn has_started(&self) -> bool {
        protocol::Engine::has_started(self)
    }

    fn dropped(&mut self, cx: &mut EngineContext<'_>) {
        protocol::Engine::dropped(self, cx)
    }

    fn direct_reads(&self) -> Option<Arc<dyn DirectReads>> {
        protocol::Engine::direct_reads(self)
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        protocol::Engine::gauges(self)
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        protocol::Engine::counters(self)
    }
}
