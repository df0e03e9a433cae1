//! The consumers of the change streams. Each call runs a [`ChangeStream`] through a random node,
//! ends at a random time, and leaves only its cursor. After a gap, the consumer starts again.

use super::checks::Losses;
use super::clients::is_outdated_node;
use super::event::RaftEvent;
use super::features::Features;
use super::feed::{Feed, GapRule, ReceivedPage};
use super::keys::{KEYSPACES, keyspace};
use crate::base::ids::NodeId;
use crate::base::token::Tablets;
use crate::bulk::{
    ChangeStream, Segment, StreamError, StreamOptions, StreamRequestId, StreamStart,
};
use crate::cluster::{Feature, Settings};
use crate::node::Input;
use crate::protocol::RequestId;
use crate::request::{ChangeHold, HOLD_MS_MAX, RequestError, Response};
use crate::sim::Fault;
use crate::sim::run::{SimEvent, Simulation};
use std::collections::BTreeMap;

#[derive(Debug)]
struct OpenCall {
    stream: ChangeStream,
    /// The count that the stream knows.
    tablets: Tablets,
    node: NodeId,
    begin_us: u64,
    requests: BTreeMap<RequestId, StreamRequestId>,
}

#[derive(Debug)]
struct Consumer {
    feed: Feed,
    call: Option<OpenCall>,
}

#[derive(Debug)]
pub(super) struct Consumers {
    consumers: Vec<Consumer>,
    /// The consumer of each request without a response, even if its call has ended.
    owners: BTreeMap<RequestId, usize>,
    /// The feeds that have ended with a gap.
    ended: Vec<Feed>,
    /// How often a call has continued with more tablets.
    split_count: usize,
}

impl Consumers {
    /// Creates a consumer of each keyspace, and one of a part of the first.
    pub(super) fn start(sim: &mut Simulation<'_>) -> Consumers {
        let part = StreamOptions {
            prefix: ["", "Register", "Register-1"][sim.random.below(3) as usize].into(),
            segment: Some(Segment { index: sim.random.below(5) as u32, count: 3 })
                .filter(|it| it.index < it.count),
            ..StreamOptions::default()
        };
        // The workload's writes are small, so this limit divides many of them.
        let divided = StreamOptions { page_bytes_max: Some(200), ..StreamOptions::default() };
        let selections = [(KEYSPACES[0], divided), (KEYSPACES[1], StreamOptions::default())];
        let mut consumers = Vec::new();
        for (keyspace, options) in selections.into_iter().chain([(KEYSPACES[0], part)]) {
            let delay_us = 500_000 + sim.random.below(3_000_000);
            sim.schedule(delay_us, SimEvent::Raft(RaftEvent::Consume(consumers.len())));
            consumers.push(Consumer { feed: Feed::new(keyspace, options, 0), call: None });
        }
        Consumers { consumers, owners: BTreeMap::new(), ended: Vec::new(), split_count: 0 }
    }

    /// Returns the feed that each consumer is reading.
    pub(super) fn current(&self) -> impl Iterator<Item = &Feed> {
        self.consumers.iter().map(|consumer| &consumer.feed)
    }

    pub(super) fn feeds(&self) -> Vec<&Feed> {
        self.ended.iter().chain(self.current()).collect()
    }

    pub(super) fn owns(&self, id: RequestId) -> bool {
        self.owners.contains_key(&id)
    }

    pub(super) fn is_calling(&self, index: usize) -> bool {
        self.consumers[index].call.is_some()
    }

    pub(super) fn end_calls(&mut self) {
        self.consumers.iter_mut().for_each(|consumer| consumer.call = None);
    }

    /// Replaces the call of a consumer. After the faults, a call ends at its consistent point.
    pub(super) fn call(
        &mut self,
        sim: &mut Simulation<'_>,
        features: &Features,
        index: usize,
    ) -> Result<(), String> {
        if sim.is_fault_phase {
            let delay_us = 5000 << sim.random.below(10);
            sim.schedule(delay_us, SimEvent::Raft(RaftEvent::Consume(index)));
        }
        if !sim.cluster.allows(Feature::ChangeStreams) {
            return Ok(());
        }
        let Consumer { feed, call } = &mut self.consumers[index];
        let retention = features.streams[&feed.keyspace].retention;
        if feed.pages.is_empty() {
            feed.options.start = match sim.random.below(8) {
                0 if sim.is_fault_phase => StreamStart::Now,
                1..4 if sim.is_fault_phase => StreamStart::Oldest,
                _ => StreamStart::Scan,
            };
            feed.begin_us = sim.now_us;
            feed.options.hold =
                retention.is_none().then_some(ChangeHold::new(index as u64, HOLD_MS_MAX));
            // A participant has to commit even if no available replica can read the old value.
            feed.has_old_values = retention.is_some_and(|it| it.has_old_values)
                && !sim.plan.faults.contains(&Fault::Damage);
        }
        feed.options.follows = sim.is_fault_phase && sim.random.per_mille(600);
        let keyspace = keyspace(&sim.cluster, feed.keyspace);
        let is_late = sim.random.per_mille(300);
        let tablets = if is_late { keyspace.first_tablets() } else { keyspace.settings().tablets };
        let settings = Settings { tablets, ..keyspace.settings().clone() };
        let stream = ChangeStream::new(1, &settings, feed.options.clone());
        let stream = stream.map_err(|error| format!("{feed} rejects its cursor: {error}"))?;
        let mut open = OpenCall {
            stream,
            tablets,
            node: sim.random_node(),
            begin_us: sim.now_us,
            requests: BTreeMap::new(),
        };
        self.owners.extend(open.send_requests(sim, feed).into_iter().map(|id| (id, index)));
        *call = Some(open);
        Ok(())
    }

    pub(super) fn on_response(
        &mut self,
        sim: &mut Simulation<'_>,
        (features, losses): (&Features, &Losses),
        id: RequestId,
        response: Response,
    ) -> Result<(), String> {
        let Some(index) = self.owners.remove(&id) else { return Ok(()) };
        let Consumer { feed, call } = &mut self.consumers[index];
        let request = call.as_mut().and_then(|open| open.requests.remove(&id));
        let Some((mut open, request)) = call.take_if(|_| request.is_some()).zip(request) else {
            return Ok(());
        };
        sim.log_event(|| format!("{feed} gets {response:?} for {request:?} from {}", open.node));
        let plan = features.streams[&feed.keyspace];
        let keyspace = keyspace(&sim.cluster, feed.keyspace);
        let tablets = keyspace.settings().tablets;
        match open.stream.consume(request, response) {
            Ok(()) => {}
            Err(StreamError::Request(RequestError::Split)) => {
                if std::mem::replace(&mut open.tablets, tablets) == tablets {
                    return Err(format!("{feed}: a request for one tablet was refused as split"));
                }
                open.stream.set_tablets(tablets);
                open.requests.clear();
                self.split_count += 1;
            }
            Err(StreamError::Gap(_)) => {
                let growth = tablets.count() / keyspace.first_tablets().count();
                feed.gap = Some((sim.now_us, plan.gap_rule.after_growth(growth)));
                let options = StreamOptions { cursor: Default::default(), ..feed.options.clone() };
                self.ended.push(std::mem::replace(feed, Feed::new(feed.keyspace, options, 0)));
                return Ok(());
            }
            Err(StreamError::Request(RequestError::Invalid { detail }))
                if !is_outdated_node(&detail) =>
            {
                return Err(format!("{feed}: a valid request was refused: {detail}"));
            }
            // The stream repeats the request.
            Err(_) if sim.random.per_mille(500) => {}
            Err(_) => return Ok(()),
        }
        // The server also takes empty pages, as heartbeats.
        while (open.stream.has_page() || sim.random.per_mille(100))
            && let Some(page) = open.stream.take_page()
        {
            if sim.is_fault_phase && sim.random.per_mille(20) {
                // The connection fails, and the page is lost.
                return Ok(());
            }
            if feed.pages.is_empty() {
                feed.has_all_changes = feed.options.start == StreamStart::Oldest
                    && plan.starts_with_keyspace
                    && plan.gap_rule == GapRule::Never
                    && !losses.has_hit(feed.keyspace, sim.now_us);
            }
            let consistent_since_us = page.is_consistent.then_some(open.begin_us);
            feed.pages.push(ReceivedPage {
                changes: page.changes,
                at_us: sim.now_us,
                consistent_since_us,
            });
            feed.options.cursor = page.cursor;
        }
        self.owners.extend(open.send_requests(sim, feed).into_iter().map(|id| (id, index)));
        *call = Some(open).filter(|open| !open.stream.is_done());
        Ok(())
    }

    /// Returns how often the consumers met the cases that a run is meant to reach.
    pub(super) fn counts(&self) -> [(&'static str, u64); 7] {
        let feeds = self.feeds();
        let changes = || feeds.iter().flat_map(|feed| feed.changes());
        let pages = feeds.iter().flat_map(|feed| &feed.pages);
        let counts = [
            ("streamed changes", changes().filter(|it| !it.is_scanned).count()),
            ("streamed scan entries", changes().filter(|it| it.is_scanned).count()),
            ("streamed old values", changes().filter(|it| it.old.is_some()).count()),
            ("stream consistent points", pages.filter_map(|it| it.consistent_since_us).count()),
            ("stream gaps", self.ended.len()),
            ("streams divided", self.split_count),
            ("stream replicas compared", self.current().filter(|it| it.is_replica()).count()),
        ];
        counts.map(|(name, count)| (name, count as u64))
    }
}

impl OpenCall {
    /// Sends the requests that are due, and returns their ids.
    fn send_requests(&mut self, sim: &mut Simulation<'_>, feed: &Feed) -> Vec<RequestId> {
        let mut ids = Vec::new();
        while let Some((stream_id, request)) = self.stream.next_request(3) {
            sim.last_request += 1;
            let id = RequestId(sim.last_request);
            self.requests.insert(id, stream_id);
            ids.push(id);
            sim.step(self.node, Input::Request { id, keyspace: feed.keyspace, request });
        }
        ids
    }
}
