//! Writes the entries of an import or a restore to their replicas.
//!
//! A *round* writes the oldest unwritten value of each entry of a [`Job`]. The next one starts when
//! all are acknowledged, which preserves the order of siblings. In a quorum keyspace, a tablet with
//! many entries gets `BulkLoad` calls. The other entries share `BatchWrite` calls.

mod call;
mod job;

pub(crate) use job::Job;
pub(crate) use treering_client::proto::bulk_load_request::Row;

use super::bulk_loads::{LoadSize, WEIGHT_MIN, has_loads};
use super::routes::Routes;
use super::session::Session;
use super::writes::{Write, call_length};
use crate::base::exit::{CommandError, Result};
use crate::base::system::operation_id;
use bytes::Bytes;
use call::{Call, weight_of};
use futures_util::future::{join_all, ready};
use futures_util::stream::{self, StreamExt};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;
use treering_client::proto::{Mutation, RouteResponse, WriteOptions, WriteRequest};
use treering_client::unstable::{SharedProgress, check_node, is_avoided, tablet_of};

/// With fewer small writes to a tablet, a call for several tablets costs less than a load.
const LOAD_COUNT_MIN: usize = 32;
/// The number of calls that one batch of a restore has in flight.
const RESTORE_CALL_COUNT_MAX: usize = 16;
/// The number of replicas that an import connects to. With more, each call would hold only a few
/// writes.
const REPLICA_COUNT_MAX: usize = 32;
/// A replica that does not respond within this time at the start of an import is not used directly.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the next value of the entry with an index and a number of unwritten values.
type Rows<'a> = &'a dyn Fn(usize, usize) -> Row;

/// A permanent failure of the write of an entry.
pub(crate) struct Failure {
    pub(crate) index: usize,
    pub(crate) error: CommandError,
    /// Whether a node has found the write invalid.
    pub(crate) is_invalid: bool,
}

/// Writes to one keyspace.
pub(crate) struct Writer<'a> {
    session: Session<'a>,
    pub(crate) routes: Routes,
    options: WriteOptions,
    load_size: LoadSize,
    last_operation: Cell<u64>,
    import: Option<Import<'a>>,
}

/// An import differs from a restore in two ways. Its rows may arrive in any order, so it sends to
/// few nodes. It reports the outcome of each row, so it neither joins nor restarts writes.
struct Import<'a> {
    /// The IDs and addresses of the nodes that are used directly. The writes of the other replicas
    /// go to a node in `--node`, which forwards them.
    replicas: Vec<(u64, &'a str)>,
    progress: SharedProgress,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(
        session: Session<'a>,
        routes: RouteResponse,
        options: WriteOptions,
    ) -> Result<Writer<'a>> {
        let (routes, load_size) = (Routes::new(routes), LoadSize::default());
        let last_operation = operation_id()?.into();
        Ok(Writer { session, routes, options, load_size, last_operation, import: None })
    }

    /// Makes this the writer of an import, and connects to the replicas.
    pub(crate) async fn for_import(self) -> Writer<'a> {
        let Session { connection, keyspace, .. } = self.session;
        let nodes = connection.nodes.iter().filter(|_| !self.routes.latest().is_local);
        let nodes = nodes.filter_map(|node| Some((node.id?, &node.address[..])));
        let checks = nodes.take(REPLICA_COUNT_MAX).map(async |node| {
            check_node(&connection.client, keyspace, node.1, CONNECT_TIMEOUT).await.then_some(node)
        });
        let replicas = join_all(checks).await.into_iter().flatten().collect();
        Writer { import: Some(Import { replicas, progress: SharedProgress::default() }), ..self }
    }

    /// Writes all values of `job`, unless it is stopped. Returns the failures of the last round.
    pub(crate) async fn write(&self, job: &Job, rows: Rows<'_>) -> Vec<Failure> {
        // A call that is dropped unsent would record its writes as certainly not applied.
        while !job.is_stopped.get() {
            let routes = self.routes.latest();
            let calls = self.plan_round(job, rows, &routes);
            if calls.is_empty() {
                break;
            }
            let calls = calls.into_iter().map(Call::run);
            let failures = if self.import.is_some() {
                Vec::from_iter(join_all(calls).await.into_iter().flatten())
            } else {
                // A restore ends with its first failure, so it does not wait for the other calls.
                let results = stream::iter(calls).buffer_unordered(RESTORE_CALL_COUNT_MAX);
                results.filter(|it| ready(!it.is_empty())).next().await.unwrap_or_default()
            };
            if !failures.is_empty() {
                return failures;
            }
        }
        Vec::new()
    }

    /// Divides the next value of each entry among calls.
    fn plan_round<'b>(
        &'b self,
        job: &'b Job,
        rows: Rows<'_>,
        routes: &'b RouteResponse,
    ) -> Vec<Call<'b>> {
        let entries = job.entries.iter().map(Cell::get).zip(0..);
        let mut pending = Vec::from_iter(
            entries.filter(|it| it.0.unwritten_count > 0).map(|(it, index)| (it.token, index)),
        );
        // In token order, the writes of a tablet are adjacent and are replicated as a group.
        pending.sort_unstable();
        let kind = |&(token, index): &(u64, usize)| {
            (tablet_of(token, routes.tablets.len()), job.entries[index].get().keeps_values)
        };
        let replicas_of = self.choose_replicas(job, routes);
        let call = |replicas, writes, is_load| {
            let session = self.session.at_node_or(job.node, replicas);
            Call { writer: self, job, session, writes, is_load }
        };
        let (mut calls, mut others) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        let may_load = has_loads(routes) && !self.load_size.is_refused();
        let may_join = !has_loads(routes) && self.import.is_none();
        for chunk in pending.chunk_by(|one, next| kind(one) == kind(next)) {
            let replicas = replicas_of(kind(&chunk[0]).0);
            let mut writes = Vec::with_capacity(chunk.len());
            chunk.iter().for_each(|it| self.add_write(&mut writes, job, it.1, rows, may_join));
            let is_large = writes.len() >= LOAD_COUNT_MIN
                || writes.iter().map(weight_of).sum::<usize>() >= WEIGHT_MIN;
            match may_load && is_large && !replicas.is_empty() {
                true => calls.push(call(replicas, writes, true)),
                false => others.entry(replicas).or_default().append(&mut writes),
            }
        }
        for (replicas, writes) in others {
            let mut writes = writes.into_iter();
            while let count @ 1.. = call_length(writes.as_slice()) {
                calls.push(call(replicas, writes.by_ref().take(count).collect(), false));
            }
        }
        calls
    }

    /// Returns a function from a tablet to the nodes that should receive its writes. An import
    /// spreads the tablets evenly over their usable replicas.
    fn choose_replicas<'b>(
        &self,
        job: &'b Job,
        routes: &'b RouteResponse,
    ) -> impl Fn(usize) -> &'b [u64] + use<'b> {
        let is_usable = |it: &&(u64, &str)| !is_avoided(&self.session.connection.client, it.1);
        let usable = self.import.as_ref().map(|it| it.replicas.iter().filter(is_usable));
        let usable: Option<Vec<u64>> = usable.map(|nodes| nodes.map(|it| it.0).collect());
        move |index| {
            let tablet = routes.tablets.get(index).filter(|_| job.node.is_none());
            let members = tablet.map_or(&[][..], |tablet| &tablet.members);
            let Some(usable) = &usable else { return members };
            let mut replicas = members.iter().filter(|node| usable.contains(node));
            let count = replicas.clone().count().max(1);
            replicas.nth(index % count).map_or(&[], std::slice::from_ref)
        }
    }

    /// Adds the next value of an entry to `writes`, or to the last one if that is in its partition.
    fn add_write(
        &self,
        writes: &mut Vec<Write>,
        job: &Job,
        index: usize,
        rows: Rows<'_>,
        may_join: bool,
    ) {
        let progress = job.entries[index].get();
        let Row { key, sort, value, ttl_ms, expires_ms } = rows(index, progress.unwritten_count);
        // Without a causal context a write replaces all values, and with an empty one none.
        let context = progress.keeps_values.then(Bytes::new);
        let mutation = Mutation { sort, value: Some(value), context, ttl_ms };
        if let Some(Write { index: first, request, .. }) = writes.last_mut().filter(|_| may_join)
            && (&request.key, *first + request.mutations.len()) == (&key, index)
        {
            request.expires_ms.resize(request.mutations.len(), 0);
            request.expires_ms.push(expires_ms);
            return request.mutations.push(mutation);
        }
        let (operation, after) = (self.next_operation(), job.last_time.get());
        let options = Some(WriteOptions { operation, after, ..self.options });
        let expires_ms = Vec::from_iter((expires_ms > 0).then_some(expires_ms));
        let (keyspace, mutations) = (String::new(), vec![mutation]);
        let request = WriteRequest { keyspace, key, mutations, expires_ms, options };
        writes.push(Write::new(index, request));
    }

    fn next_operation(&self) -> u64 {
        self.last_operation.set(self.last_operation.get() + 1);
        self.last_operation.get()
    }
}

#[cfg(test)]
mod tests {
    use super::job::Progress;
    use super::*;
    use crate::connection::cluster::Connection;
    use clap::{Args, Command, FromArgMatches};

    #[tokio::test]
    async fn stopped_job_keeps_its_uncertain_writes() {
        let arguments = crate::connection::Target::augment_args(Command::new("import"));
        let arguments = arguments.get_matches_from(["import", "--node", "127.0.0.1:1"]);
        let target = FromArgMatches::from_arg_matches(&arguments).unwrap();
        let connection = Connection::new(&target, 0, Some(1)).unwrap();
        let routes = RouteResponse { tablets: vec![Default::default()], ..Default::default() };
        let writer = Writer::new(connection.session("a"), routes, Default::default()).unwrap();
        let job = Job::new(None, [(0, 1, false)].into_iter());
        job.entries[0].set(Progress { is_uncertain: true, ..job.entries[0].get() });
        job.is_stopped.set(true);
        assert!(writer.write(&job, &|_, _| Row::default()).await.is_empty());
        assert!(job.entries[0].get().is_uncertain);
    }
}
