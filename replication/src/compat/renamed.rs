//! The former names of renamed methods.

use super::request::Response;
use crate::base::error::Result;
use crate::base::ids::NodeId;
use crate::membership::{CounterHistory, Heartbeat, Peers};
use crate::placement::Share;
use crate::protocol::{EngineContext, RequestId};
use crate::request::RequestError;
#[cfg(feature = "sim")]
use crate::sim::{NetworkConditions, Plan, SimRandom};
use crate::version::{
    CausalContext, Conflict, Dot, OperationId, Record, RecordView, VersionVector, Watermark,
};
use bytes::Bytes;

#[doc(hidden)]
impl CausalContext {
    pub const NOTHING: CausalContext = Self::EMPTY;
}

#[doc(hidden)]
impl CounterHistory {
    pub fn note(&mut self, now_us: u64, dot: Dot) {
        self.record(now_us, dot)
    }

    pub fn before(&self, now_us: u64, age_us: u64) -> Watermark {
        self.assigned_before(now_us, age_us)
    }
}

#[doc(hidden)]
impl EngineContext<'_> {
    pub fn answer(&mut self, request: RequestId, answer: Response) {
        self.respond(request, answer)
    }

    pub fn refuse(&mut self, request: RequestId, error: RequestError) {
        self.respond_error(request, error)
    }

    pub fn is_near(&self, node: NodeId) -> bool {
        self.is_in_same_datacenter(node)
    }
}

#[doc(hidden)]
#[cfg(feature = "sim")]
impl NetworkConditions {
    pub const FAIR: NetworkConditions = Self::RELIABLE;
}

#[doc(hidden)]
impl Peers {
    pub fn heard(&mut self, node: NodeId, steady_us: u64, beat: Heartbeat) {
        self.record_heartbeat(node, steady_us, beat)
    }

    pub fn birth(&self, node: NodeId) -> u64 {
        self.process(node)
    }
}

#[doc(hidden)]
#[cfg(feature = "sim")]
impl Plan {
    pub fn of(seed: u64) -> Plan {
        Self::from_seed(seed)
    }
}

#[doc(hidden)]
impl Record {
    pub fn seen(&self) -> CausalContext {
        self.causal_context()
    }

    pub fn seen_by_writer(
        &self,
        operation: OperationId,
        before: impl FnOnce() -> Option<CausalContext>,
    ) -> CausalContext {
        self.causal_context_for_writer(operation, before)
    }

    pub fn knows(&self, operation: OperationId) -> Option<bool> {
        self.find_operation(operation)
    }

    pub fn may_have_forgotten(&self, before: &Watermark) -> bool {
        self.may_have_evicted(before)
    }

    pub fn awaits_names(&self) -> bool {
        self.has_unresolved_retries()
    }

    pub fn is_full_of_names(&self) -> bool {
        self.is_at_retry_limit()
    }

    pub fn mark_again(&mut self, operation: OperationId) {
        self.mark_retried(operation)
    }

    pub fn settle_names(&mut self, watermark: &Watermark) {
        self.resolve_retries(watermark)
    }

    pub fn join(
        &mut self,
        other: &Record,
        conflict: Conflict,
        own: &Watermark,
        others: &Watermark,
    ) {
        self.merge(other, conflict, own, others)
    }

    pub fn can_be_forgotten(&self, watermark: &Watermark, before_millis: u64) -> bool {
        self.can_be_purged(watermark, before_millis)
    }

    pub fn fill(&mut self, bytes: &Bytes) -> Result<()> {
        self.decode_in_place(bytes)
    }

    pub fn has_known_form(bytes: &[u8]) -> bool {
        Self::has_supported_version(bytes)
    }
}

#[doc(hidden)]
impl<'a> RecordView<'a> {
    pub const fn plain(value: Option<&'a [u8]>) -> RecordView<'a> {
        Self::unversioned(value)
    }

    pub fn put_seen(&self, bytes: &mut Vec<u8>) {
        self.put_causal_context(bytes)
    }

    pub fn of(record: &'a [u8], now_millis: u64) -> Option<RecordView<'a>> {
        Self::parse(record, now_millis)
    }
}

#[doc(hidden)]
impl Share {
    pub fn is_bent(&self) -> bool {
        self.is_constrained()
    }
}

#[doc(hidden)]
#[cfg(feature = "sim")]
impl SimRandom {
    pub fn in_thousand(&mut self, cases: u64) -> bool {
        self.per_mille(cases)
    }
}

#[doc(hidden)]
impl VersionVector {
    pub fn join(&mut self, other: &VersionVector) {
        self.merge(other)
    }
}

#[doc(hidden)]
impl Watermark {
    pub fn join(&mut self, other: &Watermark) {
        self.merge(other)
    }

    pub fn forget(&mut self, node: NodeId) {
        self.remove_node(node)
    }
}
