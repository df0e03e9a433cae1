//! Sends the batches of an import to the replicas of their entries.
//!
//! A replica that cannot be reached directly is not an error. Its writes go to another replica, or
//! else to a node in `--node`, which forwards them.

use super::batch::Batch;
use super::session::Session;
use crate::base::exit::Result;
use crate::base::system::operation_id;
use crate::connection::bulk_loads::LoadSize;
use crate::connection::dynamodb::{Tables, is_epoch};
use crate::connection::errors::classify_write_error;
use crate::connection::routes::{Routes, TabletCount};
use crate::connection::writes::{Writes, call_length};
use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use treering_client::proto::{ErrorReason, WriteOptions, WriteRequest};
use treering_client::unstable::{
    CallError, SharedProgress, check_node, is_avoided, tablet_of, token_of,
};

/// With fewer writes to a tablet, a `BatchWrite` call for several tablets costs less than a load.
const LOAD_COUNT_MIN: usize = 32;
/// The number of replicas to connect to. With more, each call would hold only a few writes.
const REPLICA_COUNT_MAX: usize = 32;
/// A replica that does not respond within this time at the start is not used directly.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The value of the marker that hides DynamoDB tables during an import.
static MARKER: Bytes = Bytes::from_static(b"import");

/// A round that has ended: the ID of its batch, and the result of each of its calls.
pub(super) type Round = (u64, Vec<std::result::Result<(), CallError>>);

/// Sends batches to a keyspace. A round writes the next value of each pending entry of a batch.
pub(super) struct Writer {
    session: Session,
    /// Whether this import, or the one that it continues, has hidden DynamoDB tables.
    hides_tables: bool,
    /// The addresses of the nodes that are used directly, by ID.
    replicas: BTreeMap<u64, String>,
    rounds: FuturesUnordered<LocalBoxFuture<'static, Round>>,
    progress: SharedProgress,
    load_size: Rc<LoadSize>,
    routes: Rc<Routes>,
    last_operation: u64,
    /// The largest timestamp of the acknowledged writes.
    last_time: u64,
}

impl Writer {
    pub(super) async fn connect(session: Session) -> Result<Writer> {
        let hides_tables = match session.catalog() {
            Some(mut catalog) => catalog.check(Some(&MARKER)).await? != Tables::None,
            None => false,
        };
        let Session { client, keyspace, routes, .. } = &session;
        let connect = async |(node, address): (&u64, &String)| {
            let is_usable = check_node(client, keyspace, address, CONNECT_TIMEOUT).await;
            is_usable.then(|| (*node, address.clone()))
        };
        let nodes = routes.addresses.iter().filter(|_| !routes.is_local);
        let replicas = join_all(nodes.take(REPLICA_COUNT_MAX).map(connect)).await;
        Ok(Writer {
            routes: Rc::new(Routes::new(routes.clone())),
            session,
            hides_tables,
            replicas: replicas.into_iter().flatten().collect(),
            rounds: FuturesUnordered::new(),
            progress: SharedProgress::default(),
            load_size: Rc::default(),
            last_operation: operation_id()?,
            last_time: 0,
        })
    }

    pub(super) fn tablet_count(&self) -> TabletCount {
        self.routes.tablet_count()
    }

    /// Hides the keyspace's DynamoDB tables if `batch`, which is not sent yet, would reveal any.
    pub(super) async fn admit(&mut self, batch: &Batch) -> Result<()> {
        if batch.entries().iter().any(|entry| is_epoch(&entry.key, &entry.sort))
            && let Some(mut catalog) = self.session.catalog()
        {
            catalog.hide(&MARKER).await?;
            self.hides_tables = true;
        }
        Ok(())
    }

    /// Ends an import whose whole input is written.
    pub(super) async fn complete(self) -> Result<()> {
        match self.session.catalog().filter(|_| self.hides_tables) {
            Some(mut catalog) => catalog.reveal(&MARKER).await,
            None => Ok(()),
        }
    }

    /// Starts the next round of each batch that can have one. After a permanent failure, only the
    /// earlier batches continue, and the failure is returned once all rounds have ended.
    pub(super) fn send_due(&mut self, batches: &mut VecDeque<Batch>) -> Result<()> {
        let first_id = batches.front().map(Batch::id);
        let later = batches.iter().skip_while(|batch| batch.error.is_none()).skip(1);
        later.flat_map(|batch| &batch.calls).for_each(|(writes, _)| writes.stop());
        for batch in batches.iter_mut() {
            if let Some((_, error)) = &batch.error {
                return match self.rounds.is_empty() {
                    true => Err(error.exit.with_message(&error.message)),
                    false => Ok(()),
                };
            }
            if batch.calls.is_empty() && batch.predecessor < first_id && !batch.is_done() {
                self.start_round(batch);
            }
        }
        Ok(())
    }

    /// Drives the rounds until one ends. Cancel safe.
    pub(super) async fn next_round(&mut self) -> Option<Round> {
        self.rounds.next().await
    }

    fn start_round(&mut self, batch: &mut Batch) {
        let Session { level, keyspace, routes, .. } = &self.session;
        let options = WriteOptions {
            level: level.level.into(),
            replicas: level.replicas,
            after: self.last_time,
            strict: true,
            ..WriteOptions::default()
        };
        let mut calls = Vec::new();
        for (node, pending) in self.assign_replicas(batch) {
            let writes = pending.iter().map(|(_, index)| {
                self.last_operation += 1;
                batch.next_write(*index, WriteOptions { operation: self.last_operation, ..options })
            });
            let mut writes = Vec::from_iter(writes).into_iter();
            let replica = node.map(|node| self.replicas[&node].clone());
            let may_group = replica.is_some() && !routes.is_raft;
            while writes.len() > 0 {
                let pending = &pending[pending.len() - writes.len()..];
                let load_count = load_length(writes.as_slice(), pending);
                let is_load =
                    may_group && load_count >= LOAD_COUNT_MIN && !self.load_size.is_refused();
                let count =
                    if is_load { load_count } else { call_length(writes.as_slice().iter()) };
                let writes = Rc::new(Writes::new(writes.by_ref().take(count)));
                batch
                    .calls
                    .push((Rc::clone(&writes), pending[..count].iter().map(|it| it.1).collect()));
                let mut failover =
                    self.session.failover(replica.as_deref()).sharing(&self.progress);
                let (keyspace, replica) = (keyspace.clone(), replica.clone().filter(|_| may_group));
                let (load_size, routes) = (Rc::clone(&self.load_size), Rc::clone(&self.routes));
                calls.push(async move {
                    if is_load {
                        writes.load(&mut failover, &keyspace, &load_size, &routes).await?;
                    }
                    writes.send(&mut failover, &keyspace, replica.as_deref()).await
                });
            }
        }
        let id = batch.id();
        self.rounds.push(join_all(calls).map(move |results| (id, results)).boxed_local());
    }

    /// Groups the pending entries, as pairs of tablet and index, by a usable replica, or under
    /// `None` if they have none. The tablets are spread evenly over their replicas.
    fn assign_replicas(&self, batch: &Batch) -> BTreeMap<Option<u64>, Vec<(usize, usize)>> {
        let (client, routes) = (&self.session.client, self.routes.latest());
        let usable = self.replicas.iter().filter(|(_, address)| !is_avoided(client, address));
        let usable: Vec<u64> = usable.map(|(node, _)| *node).collect();
        let choose = |tablet: usize| {
            let replicas = routes.tablets.get(tablet)?.members.iter();
            let mut replicas = replicas.filter(|node| usable.contains(node));
            replicas.nth(tablet.checked_rem(replicas.clone().count())?).copied()
        };
        // In token order, the writes of a tablet are adjacent and are replicated as a group.
        let with_token = |index: usize| (token_of(&batch.entries()[index].key), index);
        let mut pending: Vec<_> = batch.pending().map(with_token).collect();
        pending.sort_unstable();
        let mut by_node: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (token, index) in pending {
            let tablet = tablet_of(token, routes.tablets.len());
            by_node.entry(choose(tablet)).or_default().push((tablet, index));
        }
        by_node
    }

    /// Records the outcomes of a round in its batch.
    pub(super) fn finish(&mut self, (id, results): Round, batches: &mut VecDeque<Batch>) {
        let batch = batches.iter_mut().find(|batch| batch.id() == id);
        let batch = batch.expect("a batch remains until its round has ended");
        let mut errors = Vec::new();
        for ((writes, indexes), result) in batch.calls.iter().zip(results) {
            let writes = writes.list.borrow();
            let writes = writes.iter().zip(indexes.iter().copied());
            let first_pending = writes.clone().filter(|it| it.0.is_pending()).map(|it| it.1).min();
            errors.extend(first_pending.zip(result.err().map(|it| self.session.explain(it))));
            for (write, index) in writes {
                self.last_time = self.last_time.max(write.outcome.as_ref().map_or(0, |it| it.time));
                let Some(cause) = write.permanent_error() else { continue };
                let (mut error, entry) = (classify_write_error(cause), &batch.entries()[index]);
                let has_siblings = entry.is_continued || entry.values.len() > 1;
                let is_invalid = cause.reason() == ErrorReason::Invalid;
                if has_siblings && is_invalid && self.session.routes.is_raft {
                    error.message = "the entry has siblings, which a raft keyspace cannot store; \
                                     keep only one of its rows"
                        .to_owned();
                }
                errors.push((index, error));
            }
        }
        errors.into_iter().for_each(|(index, error)| batch.fail(index, error));
        batch.end_round();
    }
}

/// Returns how many of the first `writes` can form a load. `pending` has the tablet of each.
fn load_length(writes: &[WriteRequest], pending: &[(usize, usize)]) -> usize {
    let kinds = writes
        .iter()
        .zip(pending)
        .map(|(write, (tablet, _))| (tablet, &write.mutations[0].context));
    let first = kinds.clone().next();
    kinds.take_while(|kind| Some(*kind) == first).count()
}
