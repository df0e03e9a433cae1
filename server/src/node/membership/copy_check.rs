//! Checks, before a node votes, serves or announces an address, that its data directory is not a
//! copy of a running node, and not older than what its peers have seen.
//!
//! The check changes nothing on any peer. If no peer responds the node starts, and each peer checks
//! it on first contact. A corrupt node asks its peers in the same way whether it may be rebuilt.

use super::dispensable;
use super::member_file::Member;
use super::peer_discovery::Eviction;
use super::rebuild::Rebuild;
use crate::settings::Settings;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::wire::peer::{HelloRequest, HelloResponse};
use treering_dataplane::base::wire::v1::{StatusRequest, StatusResponse, TabletStatus};
use treering_dataplane::net::dial::Dialer;
use treering_dataplane::net::hello::hello;
use treering_dataplane::net::status::fetch_status;
use treering_meta::StoredMeta;
use treering_replication::cluster::RAFT;

/// Once a peer has accepted this node, the check waits this long for each further response.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);
/// A stale node waits for a leader this many times, because it may have been the leader itself.
const LEADER_ATTEMPT_COUNT: u32 = 20;
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(500);
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);

/// The check of one data directory.
pub(crate) struct CopyCheck<'a> {
    pub(crate) member: Member,
    /// `None` if the database is unreadable.
    pub(crate) stored: Option<StoredMeta>,
    /// The peer address that the node had when it last ran from this directory, if it is known.
    pub(crate) last_address: Option<String>,
    pub(crate) settings: &'a Settings,
    pub(crate) founders: &'a [String],
    pub(crate) dialer: &'a Dialer,
}

impl CopyCheck<'_> {
    /// Returns the rebuild of a stale copy, or `None` if no reachable peer objects.
    ///
    /// # Errors
    /// [`Error::Refused`] if the node was removed, if the original is running, or if the directory
    /// is stale and a rebuild is impossible or could lose data.
    pub(crate) async fn run(&self) -> Result<Option<Rebuild>> {
        let mut is_stale = false;
        for _ in 0..LEADER_ATTEMPT_COUNT {
            let peers = self.trusted_peers().await?;
            is_stale |= peers.values().any(|peer| self.objects(peer));
            if !is_stale {
                return Ok(None);
            }
            if let Some(status) = self.status(&peers).await? {
                return self.plan_rebuild(&status, &peers).map(Some);
            }
            sleep(LEADER_RETRY_DELAY).await;
        }
        Err(self.cannot_rebuild("the other nodes have no metadata majority"))
    }

    /// Returns the rebuild of a corrupt node, or the reason why its data is still needed.
    ///
    /// # Errors
    /// [`Error::Refused`] if the node was removed, or if the original is running.
    pub(crate) async fn plan_rejoin(&self) -> Result<std::result::Result<Rebuild, String>> {
        let peers = self.trusted_peers().await?;
        let Some(status) = self.status(&peers).await? else {
            return Ok(Err("the other nodes have no metadata leader".to_owned()));
        };
        Ok(match dispensable::obstacle(&status, self.own_id()) {
            Some(obstacle) => Err(obstacle),
            None => Ok(Rebuild { is_corrupt: true, ..self.rebuild(&status, &peers) }),
        })
    }

    fn own_id(&self) -> u64 {
        self.member.identity.node.0
    }

    fn objects(&self, peer: &HelloResponse) -> bool {
        self.stored.as_ref().is_some_and(|it| it.marks.lacks(peer.seen_mark.as_ref()))
    }

    /// Returns the responses, by address, of the peers that are not outdated or copies themselves.
    async fn trusted_peers(&self) -> Result<BTreeMap<String, HelloResponse>> {
        let (cluster, node) = (self.member.identity.cluster, self.own_id());
        let known = self.member.addresses.iter().chain(&self.settings.join);
        let known = known.chain(self.founders).chain(&self.last_address);
        let stored = self.stored.as_ref();
        let mut unasked: Vec<String> = known.cloned().collect();
        let (mut asked, mut requests) = (BTreeSet::new(), JoinSet::new());
        let mut peers: BTreeMap<String, HelloResponse> = BTreeMap::new();
        loop {
            for address in unasked.drain(..).filter(|address| asked.insert(address.clone())) {
                let dialer = self.dialer.clone();
                let request = HelloRequest { cluster, node, ..HelloRequest::default() };
                requests.spawn(async move { (hello(&dialer, &address, request).await, address) });
            }
            let is_accepted = !peers.is_empty() && !peers.values().any(|peer| self.objects(peer));
            let wait = if is_accepted { STRAGGLER_TIMEOUT } else { Duration::MAX };
            let Ok(Some(joined)) = timeout(wait, requests.join_next()).await else { break };
            let Ok((Ok(response), address)) = joined else { continue };
            if response.cluster != cluster {
                continue;
            }
            if response.node == node {
                // A copy of a single-node cluster is an independent database.
                if response.places.len() > 1 || self.member.has_peers() {
                    return Err(Eviction::Duplicate(address).into());
                }
            } else if !stored.is_some_and(|it| it.marks.is_stale(response.stamp.as_ref())) {
                unasked.extend(response.places.iter().map(|place| place.peer.clone()));
                peers.insert(address, response);
            }
        }
        let generation = |peer: &HelloResponse| peer.stamp.as_ref().map_or(0, |it| it.generation);
        let own_generation = stored.map_or(0, StoredMeta::generation);
        let newest = peers.values().map(generation).fold(own_generation, u64::max);
        peers.retain(|_, peer| generation(peer) == newest);
        match peers.values().any(|peer| peer.was_removed) {
            true => Err(Eviction::Removed.into()),
            false => Ok(peers),
        }
    }

    /// Returns the cluster status from a peer that has another node as its leader, if there is one.
    async fn status(
        &self,
        peers: &BTreeMap<String, HelloResponse>,
    ) -> Result<Option<StatusResponse>> {
        let led = peers.iter().find(|(_, peer)| ![0, self.own_id()].contains(&peer.leader));
        let Some(channel) = led.and_then(|(address, _)| self.dialer.dial(address).ok()) else {
            return Ok(None);
        };
        let status = timeout(STATUS_TIMEOUT, fetch_status(channel, StatusRequest::default()));
        let Ok(Ok(status)) = status.await else { return Ok(None) };
        // The peer may reach an original that this process cannot.
        match status.nodes.iter().find(|it| it.id == self.own_id() && !it.version.is_empty()) {
            Some(original) => Err(Eviction::Duplicate(original.peer_address.clone()).into()),
            None => Ok(Some(status)),
        }
    }

    /// Checks that every tablet of this node has a replica among `peers`, and that no raft tablet
    /// needs it for a majority.
    fn plan_rebuild(
        &self,
        status: &StatusResponse,
        peers: &BTreeMap<String, HelloResponse>,
    ) -> Result<Rebuild> {
        let own_id = self.own_id();
        let live: BTreeSet<u64> = peers.values().map(|peer| peer.node).collect();
        // No peer ever has the entries of a `local` keyspace. They stay in the old files.
        for keyspace in status.keyspaces.iter().filter(|it| it.engine != "local") {
            let replica_sets = keyspace.tablets.iter().map(|tablet| match tablet.is_switched {
                true => &tablet.moves_to,
                false => &tablet.members,
            });
            let count = replica_sets
                .filter(|set| set.contains(&own_id) && !set.iter().any(|id| live.contains(id)))
                .count();
            if count > 0 {
                return Err(self.cannot_rebuild(&format!(
                    "no running node has a replica of {count} of its tablets in keyspace {:?}",
                    keyspace.name
                )));
            }
        }
        // The leader would refuse the join too, but only after the files have been set aside.
        let stays = |id: &&u64| **id != own_id && status.nodes.iter().any(|node| node.id == **id);
        let needs_node = |voters: &[u64]| {
            voters.contains(&own_id) && 2 * voters.iter().filter(stays).count() <= voters.len()
        };
        let loses_majority = |tablet: &TabletStatus| {
            needs_node(&tablet.members) || tablet.is_switched && needs_node(&tablet.moves_to)
        };
        let mut raft_keyspaces = status.keyspaces.iter().filter(|it| it.engine == RAFT);
        if let Some(keyspace) = raft_keyspaces.find(|it| it.tablets.iter().any(loses_majority)) {
            return Err(Error::Refused(format!(
                "{} is an older copy of the data of node {own_id}, and cannot be rebuilt because \
                 tablets of the raft keyspace {:?} would lose the majority of their voters; start \
                 the node from its current data, or run `treering recover --dead {own_id}` and \
                 add a node with an empty data directory",
                self.settings.data.display(),
                keyspace.name
            )));
        }
        Ok(self.rebuild(status, peers))
    }

    fn rebuild(&self, status: &StatusResponse, peers: &BTreeMap<String, HelloResponse>) -> Rebuild {
        let (settings, replaces) = (self.settings, self.own_id());
        let own = status.nodes.iter().find(|node| node.id == replaces);
        Rebuild {
            replaces,
            cluster: Some(self.member.identity.cluster),
            seeds: peers.keys().cloned().collect(),
            weight: own.map_or(settings.weight, |node| node.weight),
            datacenter: own.map_or(&settings.datacenter, |node| &node.datacenter).clone(),
            rack: own.map_or(&settings.rack, |node| &node.rack).clone(),
            is_corrupt: false,
        }
    }

    fn cannot_rebuild(&self, reason: &str) -> Error {
        Error::Refused(format!(
            "{} is an older copy of the data of node {}, and cannot be rebuilt because {reason}; \
             start the other nodes and retry, or keep this directory and merge it into a running \
             cluster with `treering restore --merge`",
            self.settings.data.display(),
            self.own_id()
        ))
    }
}
