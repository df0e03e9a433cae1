//! The service `Kv`: a thin skin over [`Driver::request`].

use super::answer::{self, error, status};
use super::peer::number;
use super::question;
use crate::base::clock::Clock;
use crate::base::wire::MESSAGE_BYTES_MAX;
use crate::base::wire::v1::kv_server::Kv;
use crate::base::wire::v1::{
    DeleteRequest, Error, ErrorReason, GetRequest, GetResponse, MultiGetRequest, MultiGetResponse,
    PutRequest, RouteRequest, RouteResponse, ScanRequest, ScanResponse, WriteRequest,
    WriteResponse,
    multi_get_response::{Outcome, outcome},
    route_response, scan_response,
};
use crate::driver::{Driver, Get};
use crate::meta::keyspace_name;
use crate::net::links::CLUSTER_HEADER;
use crate::net::tokens::{Right, Tokens};
use crate::node::metrics::{Method, Metrics};
use crate::node::names::Names;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::Tablets;
use treering_replication::engine::{self, Found};
use treering_replication::version::Glance;

/// Keys of one `MultiGet`.
const KEY_COUNT_MAX: usize = 1024;
/// Bytes of what one `MultiGet` finds: its answer is one message.
const FOUND_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;

/// What all calls of clients need.
#[derive(Clone)]
pub struct KvService {
    pub(super) driver: Arc<Driver>,
    pub(super) names: Arc<Names>,
    pub(super) clock: Clock,
    pub(super) tokens: Option<Arc<Tokens>>,
    pub(super) metrics: Arc<Metrics>,
    /// Which cluster it is of.
    cluster: u64,
}

impl KvService {
    /// The service of a node.
    pub fn new(
        driver: Arc<Driver>,
        names: Arc<Names>,
        clock: Clock,
        tokens: Option<Arc<Tokens>>,
        metrics: Arc<Metrics>,
        cluster: u64,
    ) -> KvService {
        KvService { driver, names, clock, tokens, metrics, cluster }
    }

    /// Sends away who means another cluster, which was here before.
    pub(super) fn check_cluster(&self, headers: &MetadataMap) -> Result<(), Status> {
        if number(headers, CLUSTER_HEADER).is_none_or(|meant| meant == self.cluster) {
            return Ok(());
        }
        let message = "this node is of another cluster now: ask the other nodes where keys live";
        Err(status(error(Code::FailedPrecondition, ErrorReason::OtherCluster, message)))
    }

    /// What a call says, and how long its caller waits, if he may do that in its keyspace.
    fn open<T>(
        &self,
        request: Request<T>,
        right: Right,
        keyspace: impl FnOnce(&T) -> &str,
    ) -> Result<(T, Option<Duration>), Status> {
        self.check_cluster(request.metadata())?;
        if let Some(tokens) = &self.tokens {
            let keyspace = keyspace_name(keyspace(request.get_ref()));
            let grant = tokens.grant(request.metadata());
            let allowed = grant.and_then(|it| it.check(right, Some(keyspace)));
            allowed.map_err(|denial| status(answer::denied(&denial)))?;
        }
        let deadline = question::deadline(request.metadata());
        Ok((request.into_inner(), deadline))
    }

    pub(super) async fn keyspace(&self, name: &str) -> Result<(KeyspaceId, Tablets), Error> {
        if let Some(found) = self.names.find(name) {
            return Ok(found);
        }
        self.names.await_name(name).await.ok_or_else(|| {
            if self.names.state().id == 0 {
                let message = "this node has not heard of its cluster yet: ask another one";
                let error = error(Code::Unavailable, ErrorReason::Unavailable, message);
                return Error { retry_after_ms: 200, ..error };
            }
            let message = format!(
                "there is no keyspace {name:?}: make it with `treering keyspace create`, or look for a slip in the name"
            );
            error(Code::NotFound, ErrorReason::NoSuchKeyspace, message)
        })
    }

    /// The keyspace of a name, if reads there may be tried without the node.
    pub(super) fn readable(&self, name: &str) -> Option<KeyspaceId> {
        self.names.find(name).filter(|_| !self.driver.is_draining()).map(|(id, _)| id)
    }

    fn get_directly(&self, request: &GetRequest) -> Option<GetResponse> {
        let began = self.metrics.begin();
        let level = question::read_level(request.options)?;
        let get = std::iter::once(Get { key: &request.key, sort: &request.sort, level });
        let mut found = None;
        let answer = |_, glance: &Glance<'_>| found = Some(answer::glanced(glance));
        self.driver.read_directly(self.readable(&request.keyspace)?, get, answer);
        found.inspect(|_| self.metrics.end(Method::Get, began, true))
    }

    async fn ask<T>(
        &self,
        method: Method,
        keyspace: &str,
        request: Result<engine::Request, Error>,
        read: impl FnOnce(engine::Answer) -> Result<T, Error>,
    ) -> Result<Response<T>, Status> {
        let began = self.metrics.begin();
        let asking = async {
            let request = request?;
            let (keyspace, _) = self.keyspace(keyspace).await?;
            if self.driver.is_draining() {
                return Err(draining());
            }
            read(self.driver.ask(keyspace, request).await)
        };
        let answer = asking.await;
        self.metrics.end(method, began, answer.is_ok());
        answer.map(Response::new).map_err(status)
    }
}

/// Lets go of what is too much for one message, as soon as it is there.
fn fit(found: GetResponse, found_bytes: &AtomicUsize) -> Result<GetResponse, Error> {
    let bytes = found.encoded_len();
    if found_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= FOUND_BYTES_MAX {
        return Ok(found);
    }
    found_bytes.fetch_sub(bytes, Ordering::Relaxed);
    let message = format!(
        "the values of all keys are more than {} MiB: ask for this one in another call",
        FOUND_BYTES_MAX >> 20
    );
    let error = error(Code::ResourceExhausted, ErrorReason::Overloaded, message);
    Err(Error { retry_after_ms: 1, ..error })
}

/// Why a node that goes down takes nothing new.
pub(super) fn draining() -> Error {
    let message = "the node is going down: ask another one";
    let error = error(Code::Unavailable, ErrorReason::Draining, message);
    Error { retry_after_ms: 1, ..error }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let (request, deadline) = self.open(request, Right::Read, |it| &it.keyspace)?;
        if let Some(found) = self.get_directly(&request) {
            return Ok(Response::new(found));
        }
        let question = question::get(&request, deadline);
        self.ask(Method::Get, &request.keyspace, question, answer::get).await
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<WriteResponse>, Status> {
        let (mut request, deadline) = self.open(request, Right::Write, |it| &it.keyspace)?;
        let keyspace = std::mem::take(&mut request.keyspace);
        let question = question::put(request, &self.driver, deadline);
        self.ask(Method::Write, &keyspace, question, answer::write).await
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let (request, deadline) = self.open(request, Right::Write, |it| &it.keyspace)?;
        let question = question::delete(&request, deadline);
        self.ask(Method::Write, &request.keyspace, question, answer::write).await
    }

    async fn write(
        &self,
        request: Request<WriteRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let (mut request, deadline) = self.open(request, Right::Write, |it| &it.keyspace)?;
        let keyspace = std::mem::take(&mut request.keyspace);
        let question = question::batch(request, &self.driver, deadline);
        self.ask(Method::Write, &keyspace, question, answer::write).await
    }

    async fn multi_get(
        &self,
        request: Request<MultiGetRequest>,
    ) -> Result<Response<MultiGetResponse>, Status> {
        let (request, deadline) = self.open(request, Right::Read, |it| &it.keyspace)?;
        let began = self.metrics.begin();
        if request.keys.len() > KEY_COUNT_MAX {
            let count = request.keys.len();
            let message = format!("{count} keys; at most {KEY_COUNT_MAX} are possible in one call");
            return Err(status(error(Code::InvalidArgument, ErrorReason::Invalid, message)));
        }
        let (keyspace, _) = self.keyspace(&request.keyspace).await.map_err(status)?;
        if self.driver.is_draining() {
            return Err(status(draining()));
        }
        let found_bytes = Arc::new(AtomicUsize::new(0));
        let mut known = vec![None; request.keys.len()];
        if let Some(level) = question::read_level(request.options) {
            let gets = request.keys.iter().map(|it| Get { key: &it.key, sort: &it.sort, level });
            self.driver.read_directly(keyspace, gets, |at, glance| {
                known[at] = Some(fit(answer::glanced(glance), &found_bytes));
            });
        }
        // All others are asked for before the first answer is waited for, and before the node looks.
        let mut is_owed = false;
        let answers = request.keys.into_iter().zip(known).map(|(key, known)| {
            let (sender, answer) = oneshot::channel();
            if let Some(known) = known {
                drop(sender.send(known));
                return answer;
            }
            let options = request.options;
            let get = GetRequest { keyspace: String::new(), key: key.key, sort: key.sort, options };
            match question::get(&get, deadline) {
                Ok(request) => {
                    // Who has gone away needs no answer.
                    let found_bytes = Arc::clone(&found_bytes);
                    let react = move |answer| {
                        let found = answer::get(answer).and_then(|it| fit(it, &found_bytes));
                        drop(sender.send(found));
                    };
                    is_owed |= self.driver.put_request(keyspace, request, react);
                }
                Err(error) => drop(sender.send(Err(error))),
            }
            answer
        });
        let answers: Vec<oneshot::Receiver<Result<GetResponse, Error>>> = answers.collect();
        if is_owed {
            self.driver.take_turn();
        }
        let mut outcomes = Vec::with_capacity(answers.len());
        for answer in answers {
            let outcome = match answer.await {
                Ok(Ok(found)) => outcome::Outcome::Found(found),
                Ok(Err(error)) => outcome::Outcome::Error(error),
                Err(_) => outcome::Outcome::Error(draining()),
            };
            outcomes.push(Outcome { outcome: Some(outcome) });
        }
        self.metrics.end(Method::MultiGet, began, true);
        Ok(Response::new(MultiGetResponse { outcomes }))
    }

    type ScanStream = ReceiverStream<Result<ScanResponse, Status>>;

    async fn scan(
        &self,
        request: Request<ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        // The deadline is for the whole stream; each page has its own time.
        let (request, _) = self.open(request, Right::Read, |it| &it.keyspace)?;
        let (keyspace, tablets) = self.keyspace(&request.keyspace).await.map_err(status)?;
        let spans = question::spans(&request, tablets).map_err(status)?;
        let (sender, pages) = mpsc::channel(2);
        let service = self.clone();
        tokio::spawn(async move {
            if let Err(error) = service.scan_spans(keyspace, &request, spans, &sender).await {
                // Who has gone away needs no answer.
                let _ = sender.send(Err(status(error))).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(pages)))
    }

    async fn route(
        &self,
        request: Request<RouteRequest>,
    ) -> Result<Response<RouteResponse>, Status> {
        let (request, _) = self.open(request, Right::Read, |it| &it.keyspace)?;
        let (id, _) = self.keyspace(&request.keyspace).await.map_err(status)?;
        let state = self.names.state();
        let addresses = state.addresses.iter();
        let addresses = addresses.map(|(node, address)| (node.0, address.client.clone())).collect();
        let tablets = state.cluster.keyspace(id).map(|keyspace| {
            let members = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
            let tablets = keyspace.tablets().map(|(_, tablet)| tablet.members().read);
            tablets.map(|read| route_response::Tablet { members: members(read) }).collect()
        });
        let (epoch, tablets) = (state.cluster.epoch().0, tablets.unwrap_or_default());
        Ok(Response::new(RouteResponse { epoch, addresses, tablets, cluster: self.cluster }))
    }
}

impl KvService {
    async fn scan_spans(
        &self,
        keyspace: KeyspaceId,
        request: &ScanRequest,
        spans: Vec<treering_replication::store::Span>,
        pages: &mpsc::Sender<Result<ScanResponse, Status>>,
    ) -> Result<(), Error> {
        let mut left = if request.limit == 0 { u64::MAX } else { request.limit };
        for mut span in spans {
            loop {
                if self.driver.is_draining() {
                    return Err(draining());
                }
                let question = question::scan(span.clone(), request.options.as_ref(), None)?;
                let began = self.metrics.begin();
                let page = answer::page(self.driver.ask(keyspace, question).await);
                self.metrics.end(Method::Scan, began, page.is_ok());
                let page = page?;
                let count = usize::try_from(left).unwrap_or(usize::MAX).min(page.entries.len());
                left -= count as u64;
                let time = page.entries.iter().map(|found| found.time.0).max().unwrap_or(0);
                let entries = page.entries.into_iter().take(count).map(entry).collect();
                if pages.send(Ok(ScanResponse { entries, time })).await.is_err() || left == 0 {
                    return Ok(());
                }
                match page.next {
                    Some(next) => span.start = next,
                    None => break,
                }
            }
        }
        Ok(())
    }
}

fn entry(found: Found) -> scan_response::Entry {
    let stored = found.key.stored();
    let (key, sort) = found.key.parts().unwrap_or_default();
    scan_response::Entry {
        key: stored.slice_ref(key),
        sort: stored.slice_ref(sort),
        context: answer::context(&found.seen),
        values: found.values.into_iter().map(answer::value).collect(),
    }
}
