//! Feeds a [`Replica`] from the `Changes` RPC. Each call goes to a random node, and continues at
//! the cursor of the last response.

use super::history::{KeySet, Operation};
use super::replica::Replica;
use crate::check::Check;
use crate::cluster::{Cluster, Engine};
use crate::connection::{Channel, channel};
use crate::dispatch::Dispatcher;
use crate::findings::{Findings, Frequency};
use crate::system::Result;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};
use treering_client::proto::kv_client::KvClient;
use treering_client::proto::{ChangesRequest, scan_response};
use treering_random::Random;

/// A call is abandoned if it has no response for this long, because its node may have been stopped.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE_MS_MAX: u64 = 300;
/// The most responses of a call that follows. Short calls end before their consistent point, and
/// long ones last into the next fault.
const RESPONSE_COUNTS_MAX: [u64; 3] = [3, 20, 100];

#[derive(Default)]
struct State {
    replica: Replica,
    cursor: Bytes,
    /// The calls and their changes, for the report.
    log: Vec<String>,
}

pub(super) struct Consumer {
    dispatcher: Arc<Dispatcher>,
    state: Mutex<State>,
}

impl Consumer {
    pub(super) fn new(dispatcher: Arc<Dispatcher>) -> Consumer {
        Consumer { dispatcher, state: Mutex::default() }
    }

    /// Makes calls until it is cancelled. Half of them are cut off at a random response.
    pub(super) async fn run(&self, mut random: Random) {
        loop {
            tokio::time::sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
            let targets = self.dispatcher.targets.lock().clone();
            if targets.is_empty() {
                continue;
            }
            let machine = *random.pick(&targets);
            let count_max = *random.pick(&RESPONSE_COUNTS_MAX);
            let limit = random.one_in(2).then(|| 1 + random.below(count_max));
            let result = self.call(channel(machine), limit).await;
            let end = result.as_ref().map_or_else(Status::message, |()| "ok");
            let now = self.dispatcher.now().as_secs_f64();
            self.state.lock().log.push(format!("{now:8.4} end of a call to {machine}: {end}"));
        }
    }

    /// Reads the rest of the stream, and compares the replica with the final scan.
    pub(super) fn finish(
        &self,
        cluster: &mut Cluster,
        scan: &[scan_response::Entry],
    ) -> Result<()> {
        cluster.wait("the end of the change stream", |cluster| {
            cluster.call(cluster.contact(), async |channel| self.call(channel, None).await)
        })?;
        self.state.lock().replica.finish(scan);
        Ok(())
    }

    /// Follows the stream for `limit` responses, or else reads up to the consistent point. Returns
    /// an error only if a retry can help.
    async fn call(&self, channel: Channel, limit: Option<u64>) -> tonic::Result<()> {
        match self.receive(channel, limit).await {
            Err(status) if status.code() == Code::OutOfRange => {
                let description = format!("the stream reported a gap: {}", status.message());
                self.state.lock().replica.fail(Check::ChangeMissing, description);
                Ok(())
            }
            result => result,
        }
    }

    async fn receive(&self, channel: Channel, limit: Option<u64>) -> tonic::Result<()> {
        let called_at = self.dispatcher.now();
        let request = ChangesRequest {
            keyspace: Engine::Raft.name().to_owned(),
            cursor: self.state.lock().cursor.clone(),
            follow: limit.is_some(),
            ..ChangesRequest::default()
        };
        let mut client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut responses = in_time(client.changes(request)).await?.into_inner();
        for _ in 0..limit.unwrap_or(u64::MAX) {
            let response = in_time(responses.message()).await?;
            let response = response.ok_or_else(|| Status::aborted("the call ended early"))?;
            let mut state = self.state.lock();
            state.cursor = response.cursor;
            for change in response.changes {
                state.log.push(format!(
                    "{:?} at version {}",
                    (&change.key, &change.sort),
                    change.version
                ));
                state.replica.apply(change);
            }
            if response.is_consistent {
                state.log.push(format!("consistent point of the call at {called_at:.4?}"));
                state.replica.mark_consistent(called_at);
                if limit.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    pub(super) fn check(
        &self,
        history: &BTreeMap<KeySet, Vec<Operation>>,
        findings: &mut Findings,
    ) {
        let state = self.state.lock();
        findings.add("the change stream", &state.log, state.replica.check(history));
    }

    /// Counts the changes so far, and requires enough consistent points between them.
    pub(super) fn count(&self, findings: &mut Findings) {
        let (changes, points) = self.state.lock().replica.counts();
        findings.statistics.push(format!(
            "Change stream: {changes} changes, {points} consistent points between them"
        ));
        // A consistent point needs a leader in every tablet, which a short run may have only at its
        // end. The verdict on the stream always requires that last point.
        if !findings.is_quick {
            findings.require_successes("calls of Changes", Frequency::Rare, points);
        }
    }
}

async fn in_time<T>(response: impl Future<Output = tonic::Result<T>>) -> tonic::Result<T> {
    let result = tokio::time::timeout(RESPONSE_TIMEOUT, response).await;
    result.unwrap_or_else(|_| Err(Status::deadline_exceeded("abandoned")))
}
