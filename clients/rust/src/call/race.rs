//! The further attempts of an operation whose first one has failed or is slow.
//!
//! An attempt that has made no progress for a while is *overdue*, and the next node gets one too.
//! The overdue attempt continues, because it may still finish first. A node has at most one attempt
//! at a time, so a backlog does not multiply itself.

use super::{Call, set_timeout};
use crate::Error;
use crate::attempt_error::AttemptError;
use crate::inner::ATTEMPT_TIMEOUT;
use crate::nodes::NodeHealth;
use crate::wire::Outcome;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;
use tokio::time::timeout_at;

/// At most 1 in this many reads is hedged, so that hedging adds little load to a cluster that is
/// slow because it is overloaded.
const READS_PER_HEDGE: usize = 10;
/// The pause before a node that did not respond is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Outgoing bytes count as progress only for a request of this size.
const UPLOAD_BYTES_MIN: usize = 64 << 10;
/// The period over which the download rates of two attempts are compared.
const SAMPLE_TIME: Duration = Duration::from_millis(200);

pub(super) type Response<'a> =
    Pin<Box<dyn Future<Output = Result<Outcome, AttemptError>> + Send + 'a>>;

struct Attempt<'a> {
    node: &'a NodeHealth,
    response: Response<'a>,
    started_at: Duration,
    progress_at: Duration,
    /// How long the attempt may go without progress.
    patience: Duration,
    is_overdue: bool,
    /// The received part of the response at the latest sample.
    sampled_bytes: u64,
}

pub(super) struct Race<'a> {
    call: &'a Call<'a>,
    nodes: &'a [&'a Arc<NodeHealth>],
    /// The running attempts, oldest first.
    attempts: Vec<Attempt<'a>>,
    started_count: u32,
    /// The position of the next node in `nodes`, which continues to count in later rounds.
    node_index: usize,
    retry_at: Duration,
    hedge_at: Option<Duration>,
    sample_at: Duration,
    last_error: Option<AttemptError>,
}

impl<'a> Race<'a> {
    /// Takes over the attempt on the first of `nodes`.
    pub(super) fn new(
        call: &'a Call<'a>,
        nodes: &'a [&'a Arc<NodeHealth>],
        response: Response<'a>,
        started_at: Duration,
    ) -> Race<'a> {
        let mut race = Race {
            call,
            nodes,
            attempts: Vec::new(),
            started_count: 0,
            node_index: 1,
            retry_at: started_at,
            hedge_at: call.hedge_at(started_at),
            sample_at: started_at,
            last_error: None,
        };
        race.add(nodes[0], response, started_at);
        race
    }

    /// Returns the first success, a permanent error, or the latest error at the deadline.
    pub(super) async fn run(mut self) -> Result<Outcome, Error> {
        let (clock, mut wake_at) = (self.call.inner.clock, Duration::ZERO);
        loop {
            match timeout_at(clock.at(wake_at), self.next_result()).await {
                Ok(Ok(outcome)) => return Ok(outcome),
                Ok(Err(error)) if !self.may_retry(&error) => return Err(self.final_error(error)),
                Ok(Err(error)) => self.prepare_retry(error).await,
                Err(_) => {}
            }
            let now = clock.elapsed();
            if now >= self.call.deadline {
                let active = self.attempts.iter().rfind(|it| !it.is_overdue);
                let error = active.map(|it| timed_out(it.node)).or(self.last_error.take());
                return Err(self.final_error(error.unwrap_or_else(|| timed_out(self.nodes[0]))));
            }
            self.cancel_duplicate_downloads(now);
            self.update_progress(now);
            self.start_due_attempt(now);
            wake_at = self.next_timer(now);
        }
    }

    async fn next_result(&mut self) -> Result<Outcome, AttemptError> {
        poll_fn(|context| {
            for index in 0..self.attempts.len() {
                if let Poll::Ready(result) = self.attempts[index].response.as_mut().poll(context) {
                    self.attempts.remove(index);
                    return Poll::Ready(result);
                }
            }
            Poll::Pending
        })
        .await
    }

    fn is_waiting(&self) -> bool {
        self.attempts.iter().any(|it| !it.is_overdue)
    }

    fn may_retry(&self, error: &AttemptError) -> bool {
        if error.is_permanent() && !self.is_waiting() {
            return false;
        }
        let is_in_doubt = !self.call.is_read && error.is_outcome_unknown();
        self.call.may_be_applied.fetch_or(is_in_doubt, Relaxed);
        // The `local` engine ignores operation IDs, so a retry could apply the write twice.
        !(is_in_doubt && self.call.is_local)
    }

    fn final_error(&self, error: AttemptError) -> Error {
        error.into_final_error(self.call.may_be_applied.load(Relaxed))
    }

    async fn prepare_retry(&mut self, error: AttemptError) {
        let Call { inner, keyspace, deadline, is_local, .. } = *self.call;
        if let AttemptError::OtherCluster(_) = error {
            // The refresh benefits only later operations, so it need not finish.
            let refresh = Box::pin(inner.refresh_routes(keyspace));
            let until = deadline.min(inner.clock.elapsed() + inner.options.timeout / 2);
            let _ = timeout_at(inner.clock.at(until), refresh).await;
        }
        // In a `local` keyspace, the next node has other entries.
        let keeps_node = is_local && matches!(error, AttemptError::Returned(_));
        self.node_index -= usize::from(keeps_node);
        // Try an untried node immediately. Back off only before repeating one.
        let delay = match &error {
            _ if !keeps_node && self.node_index < self.nodes.len() => Duration::ZERO,
            AttemptError::Returned(error) => Duration::from_millis(error.retry_after_ms.into()),
            _ => RETRY_DELAY,
        };
        (self.retry_at, self.last_error) = (inner.clock.elapsed() + delay, Some(error));
    }

    fn update_progress(&mut self, now: Duration) {
        let (call, is_only) = (self.call, self.started_count == 1);
        // Another node may be much faster, so one gets a chance despite any progress. For a
        // download that happens early, because the client can compare the two and cancel one.
        let second_chance_at = call.deadline - (call.deadline - call.started_at) / 3;
        for attempt in &mut self.attempts {
            let transfer = attempt.node.transfer(attempt.started_at, now);
            let mut progress_at = attempt.node.backlog_progress_at(attempt.started_at);
            if call.bytes >= UPLOAD_BYTES_MIN {
                progress_at = progress_at.max(transfer.sent_at);
            }
            progress_at = match is_only {
                true => progress_at.min(second_chance_at.saturating_sub(attempt.patience)),
                false => progress_at.max(transfer.received_at),
            };
            attempt.progress_at = attempt.progress_at.max(progress_at);
            let is_overdue = now >= attempt.progress_at + attempt.patience;
            if is_overdue && !attempt.is_overdue {
                attempt.node.begin(call.inner.clock, now, Duration::ZERO, !call.is_read).fail();
                self.last_error = Some(timed_out(attempt.node));
            }
            attempt.is_overdue = is_overdue;
        }
    }

    /// Cancels a download that is not much faster than an older one. The two probably share the
    /// client's link, so both would take twice as long.
    fn cancel_duplicate_downloads(&mut self, now: Duration) {
        if !self.call.is_read || self.attempts.len() < 2 || now < self.sample_at {
            return;
        }
        self.sample_at = now + SAMPLE_TIME;
        let mut fastest_bytes = 0;
        let duplicates = self.attempts.extract_if(.., |attempt| {
            let total = attempt.node.transfer(attempt.started_at, now).received_bytes;
            let before = std::mem::replace(&mut attempt.sampled_bytes, total);
            // Only a download that ran during the whole period has a rate.
            let bytes = if before == 0 { 0 } else { total.saturating_sub(before) };
            let is_duplicate = (1..=2 * fastest_bytes).contains(&bytes);
            fastest_bytes = bytes.max(fastest_bytes);
            is_duplicate
        });
        for Attempt { node, response, .. } in duplicates {
            drop(response);
            let pipes = node.pipes.lock().clone();
            pipes.iter().for_each(|pipe| pipe.reset_if_unwanted());
        }
    }

    fn start_due_attempt(&mut self, now: Duration) {
        let inner = self.call.inner;
        let is_hedge_due = self.hedge_at.take_if(|at| *at <= now).is_some();
        if !self.is_waiting() {
            if now >= self.retry_at && self.start_attempt(now) {
                self.hedge_at = self.call.hedge_at(now);
            }
        } else if is_hedge_due
            && inner.hedge_count.load(Relaxed) * READS_PER_HEDGE <= inner.read_count.load(Relaxed)
            && self.start_attempt(now)
        {
            inner.hedge_count.fetch_add(1, Relaxed);
        }
    }

    /// Starts an attempt on the next node that has none. Returns false if there is no such node.
    fn start_attempt(&mut self, now: Duration) -> bool {
        let (call, nodes) = (self.call, self.nodes);
        let mut round =
            (self.node_index..).take(nodes.len()).map(|it| (it, &**nodes[it % nodes.len()]));
        let is_busy =
            |node: &NodeHealth| self.attempts.iter().any(|it| std::ptr::eq(it.node, node));
        let Some((index, node)) = round.find(|(_, node)| !is_busy(node)) else { return false };
        self.node_index = index + 1;
        call.may_be_applied.fetch_or(!call.is_read && !self.attempts.is_empty(), Relaxed);
        let mut operation = call.operation.clone();
        set_timeout(&mut operation, call.deadline - now);
        self.add(node, Box::pin(async move { call.attempt(node, &operation, now).await }), now);
        true
    }

    fn add(&mut self, node: &'a NodeHealth, response: Response<'a>, started_at: Duration) {
        let patience = match self.call.is_local {
            // No other node has the entry, so the attempt gets all of the time.
            true => self.call.deadline,
            // Socket buffers hide the end of an upload. Allow 1 µs per byte for it, and more if
            // other attempts share the link.
            false => {
                let upload_us = (self.call.bytes as u64) << (2 * self.attempts.len().min(2));
                ATTEMPT_TIMEOUT + Duration::from_micros(upload_us)
            }
        };
        self.started_count += 1;
        self.attempts.push(Attempt {
            node,
            response,
            started_at,
            progress_at: started_at,
            patience,
            is_overdue: false,
            sampled_bytes: 0,
        });
    }

    fn next_timer(&self, now: Duration) -> Duration {
        let is_sampling = self.call.is_read && self.attempts.len() > 1;
        let sample_at = if self.sample_at > now { self.sample_at } else { now + SAMPLE_TIME / 2 };
        let timers = [Some(self.retry_at), self.hedge_at, is_sampling.then_some(sample_at)];
        let overdue = self.attempts.iter().map(|it| it.progress_at + it.patience);
        let timers = timers.into_iter().flatten().chain(overdue);
        timers.filter(|at| *at > now).fold(self.call.deadline, Duration::min)
    }
}

fn timed_out(node: &NodeHealth) -> AttemptError {
    AttemptError::NoResponse(format!("{}: the request timed out", node.address))
}
