//! The clients of the Raft keyspace, which record their operations in a history.

use super::check::check;
use super::history::{
    Consistency, Key, Operation, Outcome, Partition, Request, Step, Version, Workload,
};
use super::{wire, workload};
use crate::dispatch::{Dispatcher, Event, Failure};
use crate::findings::Findings;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use treering_client::proto::scan_response;
use treering_random::Random;

pub(crate) struct Clients {
    dispatcher: Arc<Dispatcher>,
    /// The operations on each partition. An operation is recorded before it is sent.
    history: Mutex<BTreeMap<Partition, Vec<Operation>>>,
}

impl Clients {
    pub(crate) fn new(dispatcher: Arc<Dispatcher>) -> Arc<Clients> {
        Arc::new(Clients { dispatcher, history: Mutex::default() })
    }

    /// Runs the workloads until the dispatcher stops.
    pub(crate) async fn generate(self: Arc<Self>, rate: u32, random: Random) {
        let operation = |workload, number, random| {
            Arc::clone(&self).execute(Partition { workload, number }, random)
        };
        self.dispatcher.generate(rate, &Workload::ALL, random, operation).await;
    }

    /// Draws, executes and records one operation.
    async fn execute(self: Arc<Self>, partition: Partition, mut random: Random) {
        let (id, request) = {
            let mut history = self.history.lock();
            let operations = history.entry(partition).or_default();
            let request = workload::draw(partition.workload, operations, &mut random);
            operations.push(Operation::new(request.clone(), self.dispatcher.now()));
            (operations.len() - 1, request)
        };
        let record = |event| {
            self.update(partition, id, |operation| match event {
                Event::Retry(_) => operation.is_retried = true,
                Event::Attempt(description) => operation.attempts.push(description),
            });
        };
        let is_plain = random.one_in(2);
        let encode = |options| wire::encode(partition, &request, is_plain, options);
        let outcome =
            match self.dispatcher.send(request.is_write(), encode, record, &mut random).await {
                Ok(response) => wire::decode(partition, response),
                Err(Failure::Rejected) => Outcome::Rejected,
                Err(Failure::Unknown) => Outcome::Unknown,
                Err(Failure::Abandoned) => return,
            };
        self.update(partition, id, |it| (it.outcome, it.end) = (outcome, self.dispatcher.now()));
    }

    fn update(&self, partition: Partition, id: usize, change: impl FnOnce(&mut Operation)) {
        change(&mut self.history.lock().get_mut(&partition).expect("the operation has begun")[id]);
    }

    /// Records a linearizable scan of the keyspace as the final read of every partition. The scan
    /// began at `start`, after all other operations had ended.
    pub(crate) fn record_final_scan(&self, start: Duration, entries: &[scan_response::Entry]) {
        let values: BTreeMap<_, _> =
            entries.iter().map(|it| ((&it.key[..], &it.sort[..]), it.values.first())).collect();
        for (&partition, operations) in self.history.lock().iter_mut() {
            let name = partition.to_string();
            let markers = operations.iter().flat_map(|it| it.request.markers());
            let keys: Vec<Key> = partition.workload.keys().chain(markers).collect();
            let result = |key: &Key| {
                let value = (*values.get(&(name.as_bytes(), &wire::encode_key(*key)[..]))?)?;
                Some(wire::decode_entry(partition, value))
            };
            let results = keys.iter().map(result).collect();
            let steps = keys.into_iter().map(Step::Get);
            let request = Request { consistency: Consistency::Final, ..Request::of(steps) };
            operations.push(Operation {
                outcome: Outcome::Committed { results, version: Version::MAX },
                end: self.dispatcher.now(),
                ..Operation::new(request, start)
            });
        }
    }

    /// Checks the history so far.
    pub(crate) fn check(&self, findings: &mut Findings) {
        let history = self.history.lock().clone();
        for (partition, operations) in &history {
            findings.add(partition, operations, check(partition.workload, operations));
        }
    }

    /// Counts the operations so far, and requires that enough have succeeded.
    pub(crate) fn count(&self, findings: &mut Findings) {
        let history = self.history.lock();
        for workload in Workload::ALL {
            let count = |is_counted: fn(&Operation) -> bool| {
                let partitions = history.iter().filter(|it| it.0.workload == workload);
                partitions.flat_map(|it| it.1).filter(|it| is_counted(it)).count()
            };
            let sessions = count(|it| it.is_committed() && is_session(it));
            let reads = count(|it| it.is_committed() && !it.request.is_write() && !is_session(it));
            let writes = count(|it| it.is_committed() && it.request.is_write());
            findings.statistics.push(format!(
                "{workload:?}: {reads} reads, {sessions} session reads and {writes} writes \
                 succeeded, {} conditions failed, {} rejected, {} unknown, {} retried",
                count(|it| matches!(it.outcome, Outcome::ConditionFailed { .. })),
                count(|it| it.outcome == Outcome::Rejected),
                count(|it| it.outcome == Outcome::Unknown),
                count(|it| it.is_retried),
            ));
            let operations = format!("{workload:?} operations");
            findings.require_successes(operations, reads.min(sessions).min(writes));
        }
    }
}

fn is_session(operation: &Operation) -> bool {
    matches!(operation.request.consistency, Consistency::Session(_))
}
