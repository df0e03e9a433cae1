//! An operation with everything that is tried for it.
//!
//! What is seldom waited for (routes, a new stream, a second question) is boxed: a future is as large as all that it may wait for, and is moved several times for each operation.

use super::nodes::{Node, Nodes};
use super::once::{Making, find_or_make};
use super::pipe::{Pipe, with_headers};
use super::route::Routes;
use super::{Error, ErrorReason, Options, ScannedEntry};
use crate::clock::Clock;
use crate::wire::MESSAGE_BYTES_MAX;
use crate::proto::kv_client::KvClient;
use crate::proto::pipe_request::Operation;
use crate::proto::pipe_response::Outcome;
use crate::proto::{RouteRequest, ScanRequest, WriteOptions};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::timeout_at;
use tonic::transport::Channel;
use tonic_types::StatusExt;

/// A node that does not answer a write for so long is passed over.
const TRY: Duration = Duration::from_secs(1);
/// Routes are asked for again after so long; what they say wrongly costs a hop, not an error.
const ROUTES_LAST: Duration = Duration::from_secs(10);
/// They are not asked for sooner, whatever turns out to be wrong.
const ROUTES_LAST_AT_LEAST: Duration = Duration::from_secs(1);
/// At most one read in so many is asked for twice.
const HEDGE_EACH: usize = 10;
/// Time to reach a node.
const CONNECT: Duration = Duration::from_secs(1);
/// Time to open a stream: less than a try has, so that whoever waits for it hears why there is none.
const OPEN: Duration = Duration::from_millis(800);
/// A node that was not reached is not tried again for so long: whoever comes meanwhile goes on to the next one at once.
const REOPEN: Duration = Duration::from_millis(100);
/// Largest operation: beside it a message has an id and the time that is left.
const OPERATION_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 1024;

type Known<T> = Mutex<BTreeMap<String, T>>;

pub(super) struct Inner {
    seeds: Vec<String>,
    options: Options,
    clock: Clock,
    /// The cluster that the first answer came from: another one may stand at an old address one day. 0 before.
    cluster: AtomicU64,
    nodes: Nodes,
    /// By keyspace, and when they were asked for.
    routes: Known<(Duration, Arc<Routes>)>,
    /// By keyspace: one task at a time asks for the first ones.
    finding: Known<Arc<Making<Error>>>,
    /// By address.
    pipes: Known<Vec<Arc<Pipe>>>,
    /// By address: one task at a time opens streams there.
    opening: Known<Arc<Making<Failed>>>,
    channels: Known<Channel>,
    /// Name of the next write, from a random one on; `None` if there was no chance to be had, and the nodes give the names.
    next_operation: Option<AtomicU64>,
    turn: AtomicUsize,
    reads: AtomicUsize,
    /// How many of them were asked for twice.
    hedges: AtomicUsize,
}

/// What one try came to, if it was not the end.
#[derive(Clone, Debug)]
enum Failed {
    /// A node said why, and when to come again.
    Told(crate::proto::Error),
    /// It was not reached: nothing was sent.
    Lost(String),
    /// It was asked, and no answer came.
    Silent(String),
    /// A node of another cluster is there now.
    Moved(String),
}

/// What a node has said of its refusal; `None` if what has answered is no node.
fn reason(status: &tonic::Status) -> Option<ErrorReason> {
    let info = status.get_details_error_info()?;
    ErrorReason::from_str_name(&format!("ERROR_REASON_{}", info.reason))
}

impl Failed {
    /// True if a write may have been made, or may still be.
    fn is_open(&self) -> bool {
        match self {
            Failed::Told(error) => {
                matches!(error.reason(), ErrorReason::UnknownOutcome | ErrorReason::Unspecified)
            }
            Failed::Silent(_) => true,
            Failed::Lost(_) | Failed::Moved(_) => false,
        }
    }

    /// True if trying again does not help.
    fn is_final(&self) -> bool {
        matches!(self, Failed::Told(error) if error.retry_after_ms == 0)
    }

    /// What the caller is told at the end. If an earlier try of a write got no answer, that a later one was refused does not say that it was not made.
    fn into_error_after(self, was_tried: bool) -> Error {
        let is_last_word = |error: &crate::proto::Error| {
            matches!(error.reason(), ErrorReason::Forgotten | ErrorReason::Invalid)
        };
        match self {
            Failed::Told(error) if was_tried && !is_last_word(&error) => {
                let message = format!(
                    "an earlier try got no answer, so the write may have been made; the last one: {}",
                    error.message
                );
                Error::Refused { reason: ErrorReason::UnknownOutcome, message }
            }
            Failed::Moved(message) if was_tried => {
                Error::Refused { reason: ErrorReason::UnknownOutcome, message }
            }
            failed => failed.into_error(),
        }
    }

    fn into_error(self) -> Error {
        match self {
            Failed::Told(error) => refused(error),
            Failed::Lost(why) | Failed::Silent(why) => Error::Unreachable(why),
            Failed::Moved(message) => Error::Refused { reason: ErrorReason::OtherCluster, message },
        }
    }
}

impl Inner {
    fn new(seeds: Vec<String>, options: Options) -> Inner {
        Inner {
            seeds,
            options,
            clock: Clock::start(),
            cluster: AtomicU64::new(0),
            nodes: Nodes::new(getrandom::u64().unwrap_or(0)),
            routes: Mutex::default(),
            finding: Mutex::default(),
            pipes: Mutex::default(),
            opening: Mutex::default(),
            channels: Mutex::default(),
            next_operation: getrandom::u64().ok().map(AtomicU64::new),
            turn: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            hedges: AtomicUsize::new(0),
        }
    }

    pub(super) async fn connect(seeds: Vec<String>, options: Options) -> Result<Inner, Error> {
        let inner = Inner::new(seeds, options);
        match inner.find_routes("").await {
            // Somebody answers; the token may be for other keyspaces than the default one.
            Ok(_) | Err(Error::Refused { reason: ErrorReason::NoSuchKeyspace, .. }) => Ok(inner),
            Err(Error::Refused { reason: ErrorReason::NotAllowed, .. })
                if inner.options.token.is_some() =>
            {
                Ok(inner)
            }
            Err(error) => Err(error),
        }
    }

    fn dial(&self, address: &str) -> Result<Channel, Failed> {
        self.options.dialer.dial(address).map_err(|error| Failed::Lost(error.to_string()))
    }

    /// A connection for calls of their own; it lasts.
    fn channel(&self, address: &str) -> Result<Channel, Failed> {
        if let Some(channel) = self.channels.lock().get(address) {
            return Ok(channel.clone());
        }
        let channel = self.dial(address)?;
        self.channels.lock().insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Asks the first node that answers where a keyspace lives.
    async fn find_routes(&self, keyspace: &str) -> Result<Arc<Routes>, Error> {
        let old = self.routes.lock().get(keyspace).map(|(_, routes)| Arc::clone(routes));
        let nodes = old.iter().flat_map(|routes| &routes.nodes).map(|node| &node.address);
        // Not always the same first: it may be the one that is gone.
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % nodes.clone().count().max(1);
        let known = nodes.clone().skip(turn).chain(nodes.take(turn));
        let mut last = Failed::Lost("no address was given".to_owned());
        for address in known.chain(&self.seeds) {
            let channel = match self.channel(address) {
                Ok(channel) => channel,
                Err(failed) => {
                    last = failed;
                    continue;
                }
            };
            let request = self.request(RouteRequest { keyspace: keyspace.to_owned() })?;
            let mut client = KvClient::new(channel);
            match tokio::time::timeout(CONNECT, client.route(request)).await {
                Ok(Ok(response)) => {
                    let mut routes = Routes::new(response.into_inner(), &self.nodes);
                    // The first one counts.
                    let (new, order) = (routes.cluster, Ordering::Relaxed);
                    let _ = self.cluster.compare_exchange(0, new, order, order);
                    let mut known = self.routes.lock();
                    if let Some((_, old)) = known.get(keyspace) {
                        routes.told = Arc::clone(&old.told);
                    }
                    let routes = Arc::new(routes);
                    let entry = (self.clock.elapsed(), Arc::clone(&routes));
                    known.insert(keyspace.to_owned(), entry);
                    return Ok(routes);
                }
                Ok(Err(status)) => match status.code() {
                    tonic::Code::NotFound => {
                        let reason = ErrorReason::NoSuchKeyspace;
                        return Err(Error::Refused {
                            reason,
                            message: status.message().to_owned(),
                        });
                    }
                    tonic::Code::Unauthenticated | tonic::Code::PermissionDenied => {
                        let reason = ErrorReason::NotAllowed;
                        return Err(Error::Refused {
                            reason,
                            message: status.message().to_owned(),
                        });
                    }
                    _ => last = lost(address, &status),
                },
                Err(_) => {
                    last = Failed::Lost(format!("{address}: no answer in {} s", CONNECT.as_secs()));
                }
            }
        }
        Err(last.into_error())
    }

    /// A request as every node wants it.
    fn request<T>(&self, message: T) -> Result<tonic::Request<T>, Error> {
        with_headers(message, &self.options, self.cluster.load(Ordering::Relaxed))
    }

    async fn routes(&self, keyspace: &str) -> Result<Arc<Routes>, Error> {
        let known = self.routes.lock().get(keyspace).cloned();
        match known {
            Some((at, routes)) if self.clock.elapsed() < at + ROUTES_LAST => Ok(routes),
            Some((_, old)) => {
                // Others go on with the old ones meanwhile.
                let entry = (self.clock.elapsed(), Arc::clone(&old));
                self.routes.lock().insert(keyspace.to_owned(), entry);
                let patience = self.options.timeout / 4;
                let found = tokio::time::timeout(patience, self.find_routes(keyspace)).await;
                Ok(found.ok().and_then(Result::ok).unwrap_or(old))
            }
            None => self.find_first_routes(keyspace).await,
        }
    }

    /// One task asks for all that begin at once: thousands of calls on one connection would break it.
    async fn find_first_routes(&self, keyspace: &str) -> Result<Arc<Routes>, Error> {
        let finding = Arc::clone(self.finding.lock().entry(keyspace.to_owned()).or_default());
        let find = || self.routes.lock().get(keyspace).map(|(_, routes)| Arc::clone(routes));
        // A keyspace may be made as soon as somebody has heard that there is none.
        let memory = Duration::ZERO;
        find_or_make(&finding, self.clock, memory, find, self.find_routes(keyspace)).await
    }

    /// Looks anew where a keyspace lives, once for all who find out that it is not there any more.
    async fn renew_routes(&self, keyspace: &str) {
        let now = self.clock.elapsed();
        let is_old = |entry: &mut (Duration, Arc<Routes>)| {
            let is_old = entry.0 + ROUTES_LAST_AT_LEAST < now;
            if is_old {
                entry.0 = now;
            }
            is_old
        };
        if self.routes.lock().get_mut(keyspace).is_none_or(is_old) {
            // The old ones are better than none.
            let _ = self.find_routes(keyspace).await;
        }
    }

    /// A stream to a node. Each has a connection of its own, so that the server can spread them over its threads.
    async fn pipe(&self, address: &str) -> Result<Arc<Pipe>, Failed> {
        if let Some(pipe) = self.open_pipe(address) {
            return Ok(pipe);
        }
        // One after the other: what hundreds of tasks open at once would be hundreds of streams.
        let opening = Arc::clone(self.opening.lock().entry(address.to_owned()).or_default());
        let find = || self.open_pipe(address);
        Box::pin(find_or_make(&opening, self.clock, REOPEN, find, self.open(address))).await
    }

    async fn open(&self, address: &str) -> Result<Arc<Pipe>, Failed> {
        let cluster = self.cluster.load(Ordering::Relaxed);
        let opening = Pipe::open(self.dial(address)?, &self.options, cluster);
        let opened = tokio::time::timeout(OPEN, opening).await;
        let opened = opened.map_err(|_| Failed::Lost(format!("{address}: no connection")))?;
        let pipe = Arc::new(opened.map_err(|status| lost(address, &status))?);
        self.pipes.lock().entry(address.to_owned()).or_default().push(Arc::clone(&pipe));
        Ok(pipe)
    }

    /// One of the streams to a node, once there are as many as there should be: the same one until that has enough to do, so that what is sent at once travels in one packet.
    fn open_pipe(&self, address: &str) -> Option<Arc<Pipe>> {
        let mut pipes = self.pipes.lock();
        let pipes = pipes.get_mut(address)?;
        pipes.retain(|pipe| pipe.load().is_some());
        let are_all = pipes.len() >= self.options.streams.max(1);
        pipes
            .iter()
            .min_by_key(|pipe| pipe.load().unwrap_or(usize::MAX))
            .filter(|_| are_all)
            .cloned()
    }

    /// `tried_since`: when a write was begun that was tried before.
    async fn try_once(
        &self,
        node: &Node,
        operation: Operation,
        now: Duration,
        tried_since: Option<Duration>,
    ) -> Result<Outcome, Failed> {
        let patience = self.options.hedge.min(self.options.timeout / 2).min(TRY / 2);
        let is_write = !matches!(operation, Operation::Get(_));
        let working = node.begin(self.clock, now, patience, is_write);
        let tried = self.ask(&node.address, operation, tried_since).await;
        match &tried {
            Ok(_) => working.praise_if_quick(),
            Err(Failed::Told(error)) if error.retry_after_ms > 0 => {
                working.put_off(Duration::from_millis(error.retry_after_ms.into()));
            }
            Err(Failed::Told(_)) => working.praise(),
            Err(_) => working.fail(),
        }
        tried
    }

    async fn ask(
        &self,
        address: &str,
        mut operation: Operation,
        tried_since: Option<Duration>,
    ) -> Result<Outcome, Failed> {
        let pipe = self.pipe(address).await?;
        // Opening a stream may have taken its time.
        if let (Some(began), Some(options)) = (tried_since, write_options(&mut operation)) {
            options.age_ms = (self.clock.elapsed() - began).as_millis() as u32 + 1;
        }
        match pipe.call(operation).await {
            Ok(Outcome::Error(error)) => Err(Failed::Told(error)),
            Ok(outcome) => Ok(outcome),
            Err(_) => Err(Failed::Silent(format!("{address}: the connection broke"))),
        }
    }

    fn new_operation(&self) -> u64 {
        self.next_operation.as_ref().map_or(0, |next| next.fetch_add(1, Ordering::Relaxed))
    }

    /// Carries out an operation on a key.
    pub(super) async fn call(
        &self,
        keyspace: &str,
        key: &[u8],
        mut operation: Operation,
    ) -> Result<Outcome, Error> {
        let (bytes, bytes_max) = (operation.encoded_len(), OPERATION_BYTES_MAX);
        if bytes > bytes_max {
            // The node would break the stream, and with it what others have on it.
            return Err(Error::TooLarge { bytes, bytes_max });
        }
        let began = self.clock.elapsed();
        let until = began + self.options.timeout;
        // The clock is read again only after a wait: reading it was a seventh of what a read cost the client.
        let known = self.routes.lock().get(keyspace).cloned();
        let (routes, mut now) = match known {
            Some((at, routes)) if began < at + ROUTES_LAST => (routes, began),
            _ => (Box::pin(self.routes(keyspace)).await?, self.clock.elapsed()),
        };
        if let Some(options) = write_options(&mut operation) {
            options.operation = self.new_operation();
            options.after = routes.told.load(Ordering::Relaxed);
        }
        let nodes = routes.of(key, began);
        // A large value takes its time on the way: a microsecond for each byte.
        let write_patience = TRY + Duration::from_micros(bytes as u64);
        let mut last = Failed::Lost("no node is known".to_owned());
        // What was refused is no earlier try: of a write that was tried before a node must remember whether it was made, which it cannot for ever.
        let mut was_tried = false;
        for round in 0.. {
            let left = until.saturating_sub(now);
            if left.is_zero() || nodes.is_empty() {
                break;
            }
            let (node, next) = (nodes[round % nodes.len()], nodes[(round + 1) % nodes.len()]);
            match write_options(&mut operation) {
                Some(options) => options.timeout_ms = left.as_millis() as u32 + 1,
                None => set_read_timeout(&mut operation, left),
            }
            let is_read = matches!(operation, Operation::Get(_));
            // How large what is read is nobody knows before: each try has twice the time of the last.
            let patience = match is_read {
                true => left.min(TRY * (1 << round.min(10))),
                false => left.min(write_patience),
            };
            let trying =
                pin!(self.try_once(node, operation.clone(), now, was_tried.then_some(began)));
            let tried = match is_read {
                true if nodes.len() > 1 => {
                    self.hedge(trying, next, &operation, now, patience).await
                }
                _ => timeout_at(self.clock.at(now + patience), trying).await.unwrap_or_else(|_| {
                    Err(Failed::Silent(format!("{}: no answer", node.address)))
                }),
            };
            last = match tried {
                Ok(outcome) => {
                    routes.told.fetch_max(time(&outcome), Ordering::Relaxed);
                    return Ok(outcome);
                }
                Err(failed @ Failed::Told(_)) if failed.is_final() => {
                    return Err(failed.into_error_after(was_tried));
                }
                Err(failed) => failed,
            };
            was_tried |= !is_read && last.is_open();
            if let Failed::Moved(_) = last {
                // For those who come later; the other nodes of the old ones are as good now.
                Box::pin(self.renew_routes(keyspace)).await;
            }
            // Another node can be asked at once; once all were, it is better to wait.
            let pause = match &last {
                Failed::Told(error) if round + 1 >= nodes.len() => error.retry_after_ms,
                Failed::Lost(_) | Failed::Silent(_) | Failed::Moved(_)
                    if round + 1 >= nodes.len() =>
                {
                    20
                }
                _ => 0,
            };
            if pause > 0 {
                tokio::time::sleep(Duration::from_millis(pause.into()).min(left)).await;
            }
            now = self.clock.elapsed();
        }
        Err(last.into_error_after(was_tried))
    }

    /// All pages of a scan from one node; each has its time.
    async fn scan_at(
        &self,
        routes: &Routes,
        node: &str,
        scan: ScanRequest,
    ) -> Result<Vec<ScannedEntry>, Error> {
        let request = self.request(scan)?;
        let channel = self.channel(node).map_err(Failed::into_error)?;
        let mut client = KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let late = |_| Error::Unreachable(format!("{node}: no answer in time"));
        let lost = |status: tonic::Status| {
            let message = format!("{node}: {}", status.message());
            match reason(&status) {
                Some(reason) => Error::Refused { reason, message },
                None => Error::Unreachable(message),
            }
        };
        let (patience, mut entries) = (self.options.timeout, Vec::new());
        let begun = tokio::time::timeout(patience, client.scan(request)).await;
        let mut pages = begun.map_err(late)?.map_err(lost)?.into_inner();
        loop {
            let page = tokio::time::timeout(patience, pages.message()).await;
            match page.map_err(late)?.map_err(lost)? {
                Some(page) => {
                    routes.told.fetch_max(page.time, Ordering::Relaxed);
                    entries.extend(page.entries);
                }
                None => return Ok(entries),
            }
        }
    }

    /// All pages of a scan, from the first node that gives them all.
    pub(super) async fn scan(
        &self,
        keyspace: &str,
        scan: ScanRequest,
    ) -> Result<Vec<ScannedEntry>, Error> {
        let routes = self.routes(keyspace).await?;
        let mut last = Error::Unreachable("no node is known".to_owned());
        for node in routes.of(&scan.key, self.clock.elapsed()) {
            let working = node.begin(self.clock, self.clock.elapsed(), self.options.timeout, false);
            match self.scan_at(&routes, &node.address, scan.clone()).await {
                Ok(entries) => {
                    working.praise();
                    return Ok(entries);
                }
                Err(error) => {
                    if let Error::Unreachable(_) = error {
                        working.fail();
                    }
                    last = error;
                }
            }
        }
        Err(last)
    }

    /// Waits for a read; if that takes long, another node is asked, too. Of many slow reads only one in ten is: a cluster that is slow because it has too much to do must not get more.
    async fn hedge(
        &self,
        mut trying: Pin<&mut impl Future<Output = Result<Outcome, Failed>>>,
        next: &Node,
        operation: &Operation,
        began: Duration,
        patience: Duration,
    ) -> Result<Outcome, Failed> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let alone_until = self.clock.at(began + self.options.hedge.min(patience));
        if let Ok(tried) = timeout_at(alone_until, &mut trying).await {
            return tried;
        }
        let late = || Err(Failed::Silent("no answer in time".to_owned()));
        if self.hedges.load(Ordering::Relaxed) * HEDGE_EACH > self.reads.load(Ordering::Relaxed) {
            return tokio::time::timeout(patience, trying).await.unwrap_or_else(|_| late());
        }
        self.hedges.fetch_add(1, Ordering::Relaxed);
        let mut second =
            Box::pin(self.try_once(next, operation.clone(), self.clock.elapsed(), None));
        let both = async {
            tokio::select! {
                first = &mut trying => match first {
                    Ok(outcome) => Ok(outcome),
                    Err(_) => second.await,
                },
                other = &mut second => match other {
                    Ok(outcome) => Ok(outcome),
                    Err(_) => trying.await,
                },
            }
        };
        tokio::time::timeout(patience, both).await.unwrap_or_else(|_| late())
    }
}

/// Why a call did not get through to a node.
fn lost(address: &str, status: &tonic::Status) -> Failed {
    let why = format!("{address}: {}", status.message());
    match reason(status) {
        Some(ErrorReason::OtherCluster) => Failed::Moved(why),
        _ => Failed::Lost(why),
    }
}

fn refused(error: crate::proto::Error) -> Error {
    Error::Refused { reason: error.reason(), message: error.message }
}

/// Of what was written or found.
fn time(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Found(found) => found.time,
        Outcome::Written(written) => written.time,
        Outcome::Error(_) => 0,
    }
}

fn write_options(operation: &mut Operation) -> Option<&mut WriteOptions> {
    match operation {
        Operation::Get(_) => None,
        Operation::Put(put) => Some(put.options.get_or_insert_default()),
        Operation::Delete(delete) => Some(delete.options.get_or_insert_default()),
        Operation::Write(write) => Some(write.options.get_or_insert_default()),
    }
}

fn set_read_timeout(operation: &mut Operation, left: Duration) {
    if let Operation::Get(get) = operation {
        get.options.get_or_insert_default().timeout_ms = left.as_millis() as u32 + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_after_a_try_without_an_answer_is_no_refusal() {
        let told = |reason: ErrorReason| {
            let (reason, message) = (reason as i32, "no".to_owned());
            Failed::Told(crate::proto::Error { reason, message, ..Default::default() })
        };
        let end = |reason, was_tried| match told(reason).into_error_after(was_tried) {
            Error::Refused { reason, .. } => reason,
            other => panic!("{other}"),
        };
        assert_eq!(end(ErrorReason::Overloaded, false), ErrorReason::Overloaded);
        assert_eq!(end(ErrorReason::Overloaded, true), ErrorReason::UnknownOutcome);
        assert_eq!(end(ErrorReason::Forgotten, true), ErrorReason::Forgotten);
    }

    #[tokio::test]
    async fn a_node_that_hangs_holds_up_nobody_on_the_way_to_another() {
        let inner = Inner::new(Vec::new(), Options::default());
        let hanging = Arc::clone(inner.opening.lock().entry("hangs".to_owned()).or_default());
        let _opening = hanging.lock().await;
        // Nobody listens there any more.
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let opened = inner.pipe(&closed.to_string()).await;
        assert!(matches!(opened, Err(Failed::Lost(_))));
    }
}
