//! The clients of the table, which retry like an SDK and record their writes in a history.

use super::check::check;
use super::history::{Kind, Outcome, Write};
use super::http::{self, Failure};
use super::table;
use crate::check::{Check, Verdict};
use crate::cluster::{Cluster, require};
use crate::dispatch::Dispatcher;
use crate::findings::{Findings, Frequency};
use crate::system::{PATIENCE, Result};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use treering_random::Random;

const CLOCK_ERRORS: [&str; 2] = ["Signature expired", "Signature not yet current"];
/// The workload runs at this fraction of the rate, because each write also updates indexes.
const RATE_DIVISOR: u32 = 10;
/// Transactions queue for the shards of the stream. On a slow machine, more would only time out.
const IN_FLIGHT_TRANSACTION_COUNT_MAX: usize = 3;
const ATTEMPT_COUNT_MAX: usize = 4;
const PAUSE_MS_MAX: u64 = 400;
/// One in this many responses is discarded, to force a retry.
const DISCARD_ODDS: u64 = 5;
/// The last index is added after this many successful writes.
const EARLY_WRITE_COUNT: usize = 20;

pub(crate) struct Clients {
    dispatcher: Arc<Dispatcher>,
    /// A write is recorded before it is sent. Its position is its ID.
    history: Mutex<Vec<Write>>,
    transactions: Semaphore,
    index_added_at: OnceLock<Duration>,
    final_verdict: Mutex<Verdict>,
}

impl Clients {
    pub(crate) fn new(dispatcher: Arc<Dispatcher>) -> Arc<Clients> {
        Arc::new(Clients {
            dispatcher,
            history: Mutex::default(),
            transactions: Semaphore::new(IN_FLIGHT_TRANSACTION_COUNT_MAX),
            index_added_at: OnceLock::new(),
            final_verdict: Mutex::new(Verdict::Undecided),
        })
    }

    pub(crate) fn create_table(cluster: &mut Cluster) -> Result<()> {
        cluster.wait("the DynamoDB table to be created", |cluster| {
            Handle::current().block_on(table::create(cluster.contact()))
        })
    }

    /// Runs the workload until the dispatcher stops.
    pub(crate) async fn generate(self: Arc<Self>, rate: u32, mut random: Random) {
        let change = tokio::spawn(self.clone().add_index(Random::scrambled(random.next_u64())));
        let write = |kind, key, random| self.clone().write(kind, key, random);
        self.dispatcher.generate(rate.div_ceil(RATE_DIVISOR), &Kind::ALL, random, write).await;
        change.abort();
    }

    fn target(&self, random: &mut Random) -> Option<usize> {
        let targets = self.dispatcher.targets.lock();
        (!targets.is_empty()).then(|| *random.pick(&targets))
    }

    fn success_count(&self, is_counted: impl Fn(&Write) -> bool) -> usize {
        self.history.lock().iter().filter(|it| it.is_applied() && is_counted(it)).count()
    }

    async fn add_index(self: Arc<Self>, mut random: Random) {
        while self.index_added_at.get().is_none() {
            pause(&mut random).await;
            if self.success_count(|_| true) >= EARLY_WRITE_COUNT
                && let Some(machine) = self.target(&mut random)
                && table::add_index(machine).await.is_ok()
            {
                self.index_added_at.get_or_init(|| self.dispatcher.now());
            }
        }
    }

    async fn write(self: Arc<Self>, kind: Kind, key: u64, mut random: Random) {
        let permit = (kind == Kind::Transaction).then(|| self.transactions.try_acquire());
        let Ok(_permit) = permit.transpose() else { return };
        let (id, mut write) = {
            let mut history = self.history.lock();
            let write = Write::new(kind, key, &history, self.dispatcher.now());
            history.push(write.clone());
            (history.len() - 1, write)
        };
        write.outcome = self.send(id, &mut write, &mut random).await;
        self.history.lock()[id] = write;
    }

    /// Sends the attempts of a write, each to a random node.
    async fn send(&self, id: usize, write: &mut Write, random: &mut Random) -> Outcome {
        let (operation, body) = write.request(id, random);
        for _ in 0..ATTEMPT_COUNT_MAX {
            let Some(machine) = self.target(random) else { break };
            let mut result = http::call(machine, operation, &body, Some(id)).await;
            if result.is_ok() && random.one_in(DISCARD_ODDS) {
                result = Err(Failure::Unknown("discarded".to_owned()));
            }
            write.attempts.push(format!("{machine}: {:?}", result.as_ref().map(|_| ())));
            match result {
                Ok(output) => return Outcome::Applied(output["Attributes"].clone()),
                Err(Failure::Unknown(_)) => write.was_unknown = true,
                // Like a success, this is the outcome of all attempts.
                Err(Failure::Rejected(it)) if it.contains("ConditionalCheckFailedException") => {
                    return Outcome::NotApplied;
                }
                Err(Failure::Rejected(it)) if it.contains("ThrottlingException") => {}
                // A node that restarts alone with a skewed clock has no better time yet.
                Err(Failure::Rejected(it)) if CLOCK_ERRORS.iter().any(|text| it.contains(text)) => {
                }
                Err(Failure::Rejected(_)) => return Outcome::UnexpectedError,
            }
            pause(random).await;
        }
        if write.was_unknown { Outcome::Unknown } else { Outcome::NotApplied }
    }

    /// Checks the table, and gives its indexes time to converge. The clients must have stopped.
    pub(crate) fn check_final_state(&self, cluster: &mut Cluster) -> Result<()> {
        let mut verdict = Verdict::Undecided;
        let progress = cluster.wait_within(PATIENCE, "the DynamoDB table", |cluster| {
            let contents = Handle::current().block_on(table::read(cluster.contact()))?;
            verdict = check(&self.history.lock(), &contents);
            require(!matches!(verdict, Verdict::Violated(Check::IndexDiffers, _)), "an index lags")
        })?;
        if verdict == Verdict::Undecided {
            progress?;
        }
        *self.final_verdict.lock() = verdict;
        Ok(())
    }

    pub(crate) fn check(&self, findings: &mut Findings) {
        findings.add("the DynamoDB table", &self.history.lock(), self.final_verdict.lock().clone());
    }

    /// Counts the writes so far, and requires that enough have succeeded.
    pub(crate) fn count(&self, findings: &mut Findings) {
        let of_kind = |kind| (format!("{kind:?}s"), self.success_count(|it| it.kind == kind));
        let is_late = |write: &Write| self.index_added_at.get().is_some_and(|it| write.start > *it);
        let mut counts = Vec::from(Kind::ALL.map(of_kind));
        counts.push(("retries".to_owned(), self.success_count(|it| it.was_unknown)));
        counts.push(("writes after the new index".to_owned(), self.success_count(is_late)));
        for (name, count) in &counts {
            findings.require_successes(format!("DynamoDB {name}"), Frequency::Rare, *count);
        }
        let counts = Vec::from_iter(counts.iter().map(|(name, count)| format!("{count} {name}")));
        let (counts, total) = (counts.join(", "), self.history.lock().len());
        findings.statistics.push(format!("DynamoDB: {counts} succeeded, of {total} writes"));
    }
}

async fn pause(random: &mut Random) {
    tokio::time::sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
}
