//! The unreliable path from the gateways to the storage.

use super::defect::Defect;
use crate::base::codec::decode;
use crate::base::host::{Host, Keyspace};
use crate::program::Program;
use crate::testing::host::MemoryHost;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;
use treering_random::Random;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::Token;
use treering_replication::request::{
    AbortCause, Page, Read, ReadTarget, Request, RequestError, Response, Step, Verdict,
};

pub(super) const GATEWAY_COUNT: u64 = 3;
/// Every request takes effect within this time, or never.
pub(super) const DELAY_MS_MAX: u64 = 3000;

/// How often each event has occurred.
pub(super) type Counts = BTreeMap<&'static str, u64>;

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Conditions {
    Healthy,
    /// Each kind of fault hits one in this many requests.
    Faulty(u64),
    /// Only the updates of global indexes fail.
    IndexesUnavailable,
}

pub(super) struct Network {
    pub(super) host: MemoryHost,
    pub(super) conditions: Mutex<Conditions>,
    pub(super) counts: Mutex<Counts>,
    random: Mutex<Random>,
    defect: Option<Defect>,
}

fn is_shipment(request: &Request) -> bool {
    let steps = match request {
        Request::Transaction(it) => &it.steps,
        Request::Distributed(it) => &it.transaction.steps,
        _ => return false,
    };
    let Some(Step::Run { program, .. }) = steps.last() else { return false };
    matches!(decode(program), Ok(Program::Ship(_)))
}

impl Network {
    pub(super) fn new(seed: u64, defect: Option<Defect>) -> Network {
        let (conditions, random) = (Conditions::Healthy.into(), Random::scrambled(seed).into());
        let host = MemoryHost::with_tablets([1, 2, 16][seed as usize % 3]);
        Network { host, conditions, counts: Mutex::default(), random, defect }
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.random.lock().below(bound)
    }

    /// Returns an independent generator.
    pub(super) fn split(&self) -> Random {
        Random::scrambled(self.below(u64::MAX))
    }

    pub(super) fn count(&self, event: &'static str) {
        *self.counts.lock().entry(event).or_default() += 1;
    }

    /// Decides whether a fault occurs now, and counts it.
    pub(super) fn injects(&self, fault: &'static str) -> bool {
        let fires =
            matches!(*self.conditions.lock(), Conditions::Faulty(it) if self.below(it) == 0);
        if fires {
            self.count(fault);
        }
        fires
    }

    async fn travel(&self) {
        let bound_ms = if self.injects("delay") { DELAY_MS_MAX >> self.below(6) } else { 8 };
        sleep(Duration::from_millis(self.below(bound_ms))).await;
    }

    async fn send(self: &Arc<Self>, keyspace: KeyspaceId, request: Request) -> Response {
        let timed_out = Response::Error(match request.write_operation() {
            Some(operation) => RequestError::Unknown { operation, acknowledged: 0 },
            None => RequestError::TimedOut { heard: 0 },
        });
        if *self.conditions.lock() == Conditions::IndexesUnavailable && is_shipment(&request) {
            return Response::Error(RequestError::Unavailable { reachable: 1, members: 3 });
        } else if self.injects("rejection") {
            return Response::Error(RequestError::Overloaded { retry_after_ms: 10 });
        } else if self.injects("lost request") {
            return timed_out;
        }
        let (network, is_late) = (Arc::clone(self), self.injects("delivery after the timeout"));
        // The request arrives even if its sender crashes or stops waiting.
        let delivery = tokio::spawn(async move {
            match is_late {
                true => sleep(Duration::from_millis(network.below(DELAY_MS_MAX))).await,
                false => network.travel().await,
            }
            network.deliver(keyspace, request)
        });
        if is_late {
            return timed_out;
        }
        let response = delivery.await.unwrap();
        self.travel().await;
        if self.injects("lost response") { timed_out } else { response }
    }

    fn deliver(&self, keyspace: KeyspaceId, mut request: Request) -> Response {
        self.defect.iter().for_each(|it| it.corrupt(&mut request));
        let (mut storage, mut verdict) = (self.host.storage(keyspace), None);
        if *self.conditions.lock() == Conditions::Healthy || self.below(500) == 0 {
            storage.stale_follower = None;
        } else if storage.stale_follower.is_none() && self.injects("stale follower") {
            storage.stale_follower = Some(storage.leader.clone());
        }
        match &mut request {
            Request::Distributed(_) if self.injects("abort") => {
                let causes = [AbortCause::Conflict, AbortCause::Unavailable];
                verdict = Some(Verdict::Aborted(*self.random.lock().pick(&causes)));
            }
            Request::Read(Read { target: ReadTarget::Span { span, limits }, .. }) => {
                if !limits.is_reverse && self.injects("empty page") {
                    let mut page = Page::default();
                    page.next = Some(span.start.clone());
                    return Response::Read(page);
                }
                limits.count_max = limits.count_max.min(1 << self.below(9));
            }
            _ => {}
        }
        storage.execute(&request, verdict, self.host.now_ms())
    }
}

/// The host of one gateway process.
pub(super) struct Link {
    pub(super) network: Arc<Network>,
    pub(super) index: u64,
    pub(super) clock_skew_ms: i64,
    pub(super) has_crashed: AtomicBool,
}

impl Link {
    async fn hang_if_crashed(&self) {
        if self.has_crashed.load(Ordering::Relaxed) {
            std::future::pending().await
        }
    }
}

impl Host for Link {
    fn keyspace(&self, name: &str) -> Option<Keyspace> {
        self.network.host.keyspace(name)
    }

    fn open_keyspace<'a>(
        &'a self,
        name: &'a str,
        creates: bool,
    ) -> BoxFuture<'a, Result<Option<Keyspace>, RequestError>> {
        self.network.host.open_keyspace(name, creates)
    }

    fn keyspaces(&self) -> Vec<(String, Keyspace)> {
        self.network.host.keyspaces()
    }

    fn submit(&self, keyspace: KeyspaceId, request: Request) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            self.hang_if_crashed().await;
            let response = self.network.send(keyspace, request).await;
            self.hang_if_crashed().await;
            response
        })
    }

    /// Under faults, the gateways disagree about the owner of a token, and duplicate its work.
    fn maintains(&self, _: KeyspaceId, token: Token) -> bool {
        let is_faulty = matches!(*self.network.conditions.lock(), Conditions::Faulty(_));
        token.0 % GATEWAY_COUNT == self.index || is_faulty && self.network.below(3) == 0
    }

    fn now_ms(&self) -> u64 {
        self.network.host.now_ms().saturating_add_signed(self.clock_skew_ms)
    }

    /// The last byte has few values, so that tables often share their slots and fences.
    fn random(&self) -> u64 {
        self.network.below(u64::MAX) & !0xfe
    }
}
