//! The cluster version, and the table of the features that each version adds.
//!
//! The version is part of the replicated state, and only rises. A node stores and sends nothing
//! that its cluster's version lacks, so every binary that supports that version can replace it.
//!
//! A new stored format, peer message or metadata command needs a row in the `features!` table, and
//! a call of [`Cluster::allows`] where it is written. If the newest version has been released, the
//! row needs a new one in [`VERSIONS`].

use super::Cluster;
use crate::base::ids::NodeId;
use crate::base::planted::{Bug, planted};
use serde::{Deserialize, Serialize};
use std::fmt;

/// For each version from 1 on: the first release that supports it, and the format of the storage
/// engine that its nodes write.
const VERSIONS: [(&str, u32); 4] = [("0.1.0", 3), ("0.2.0", 3), ("0.3.0", 3), ("0.4.0", 4)];

macro_rules! features {
    ($($version:literal $feature:ident $name:literal;)*) => {
        /// A stored format, peer message or metadata command that some releases lack.
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        #[non_exhaustive]
        pub enum Feature {
            $(#[doc = concat!("Version ", $version, ": ", $name, ".")] $feature,)*
        }

        const FEATURES: &[(Feature, ClusterVersion, &str)] =
            &[$((Feature::$feature, ClusterVersion($version), $name),)*];
    };
}

features! {
    2 RaftKeyspaces "the raft engine";
    2 SloppyQuorums "sloppy quorums";
    2 Balancing "balancing by load";
    2 Autoscaling "autoscaling";
    2 Recovery "recovery from a lost majority";
    2 Digests "digest reads and reverse scans";
    2 ShardedForwarding "a replay window for each shard";
    2 Probes "heartbeats on request";
    2 Deltas "deltas of the cluster state";
    2 BatchedReports "batched reports of tablet moves";
    2 MetadataLimits "limits that the metadata leader enforces";
    2 ServedEpochs "epochs in handshakes";
    2 PausedHeartbeats "slower heartbeats to learners";
    3 Transactions "transactions across partitions";
    3 ExtendedSteps "conditions on a range and steps on a TTL";
    3 ChangeStreams "change streams";
    3 DynamoDb "DynamoDB tables";
    3 Splits "tablet splits and fixed tablet counts";
    3 Archive "the archive";
    3 Healing "rebuilds and maintenance";
    3 RaftRepair "repair of corrupt raft replicas";
    3 BulkWeights "one placement for many weights";
    3 Handover "handover of the metadata leadership";
    3 Batches "batched acknowledgements and read rounds";
    3 TombstoneRuns "scans that skip tombstones";
    4 Fencing "rejection of messages from older releases";
    4 ExpiryMarks "expiries that differ from deletes in change streams";
    4 DividedWrites "cursors within a large write";
    4 ArchiveShifts "archiving after the clocks were ahead";
    4 SpaceLimits "placement by free disk space";
    4 RoundTrips "round trips in heartbeats";
}

impl Feature {
    /// Returns the version that adds this feature.
    #[inline]
    pub const fn version(self) -> ClusterVersion {
        FEATURES[self as usize].1
    }

    /// Returns the name of the feature, for messages and the manual.
    pub fn name(self) -> &'static str {
        FEATURES[self as usize].2
    }

    /// Returns the error message for a use of this feature in a cluster that lacks it.
    #[cold]
    pub fn refusal(self) -> String {
        let version = self.version();
        let (name, previous) = (self.name(), ClusterVersion(version.0 - 1).release());
        let remedy = match version.is_automatic() {
            true => "start or upgrade the nodes that `treering upgrade status` lists",
            false => "upgrade all nodes, and run `treering upgrade finalize`",
        };
        format!(
            "cannot use {name} before cluster version {version}, which requires every node to run \
             a release later than {previous}; {remedy}"
        )
    }
}

/// The version of a cluster, or the newest one that a binary supports.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "u32")]
pub struct ClusterVersion(u32);

impl ClusterVersion {
    /// The version of 0.1.0.
    pub const V1: ClusterVersion = ClusterVersion(1);
    /// The version of 0.2.0. That release cannot store it, so it is only inferred from the nodes.
    pub const V2: ClusterVersion = ClusterVersion(2);
    /// The version of 0.3.0, and the last one that a cluster reaches without an operator.
    pub const V3: ClusterVersion = ClusterVersion(3);
    /// The newest version that this build supports. New clusters start with it.
    pub const NEWEST: ClusterVersion = ClusterVersion(VERSIONS.len() as u32);

    /// Returns all versions that this build supports, in ascending order.
    pub fn all() -> impl DoubleEndedIterator<Item = ClusterVersion> {
        (1..=Self::NEWEST.0).map(ClusterVersion)
    }

    /// Returns the version among [`ClusterVersion::all`] that is nearest to `number`.
    pub fn nearest(number: u32) -> ClusterVersion {
        ClusterVersion(number.clamp(1, Self::NEWEST.0))
    }

    /// Returns the number of this version.
    pub const fn number(self) -> u32 {
        self.0
    }

    /// Returns the first release that supports this version.
    pub fn release(self) -> &'static str {
        VERSIONS[self.0 as usize - 1].0
    }

    /// Returns the format of the storage engine that the nodes of this version write.
    pub fn engine_format(self) -> u32 {
        VERSIONS[self.0 as usize - 1].1
    }

    /// Returns whether this version includes `feature`.
    #[inline]
    pub const fn allows(self, feature: Feature) -> bool {
        self.0 >= feature.version().0
    }

    /// Returns whether a cluster gains the features of this version once all nodes support it.
    pub fn is_automatic(self) -> bool {
        self <= Self::V3
    }

    /// Returns the names of everything that this version has and `earlier` lacks.
    pub fn additions_since(self, earlier: ClusterVersion) -> Vec<String> {
        let added = FEATURES.iter().filter(|it| self.allows(it.0) && !earlier.allows(it.0));
        let format = self.engine_format();
        let format = (format > earlier.engine_format()).then(|| format!("engine format {format}"));
        format.into_iter().chain(added.map(|it| it.2.to_owned())).collect()
    }

    /// Checks that a cluster may rise to this version. `nodes` has the newest version that each of
    /// its nodes supports, or `None` if that is unknown.
    ///
    /// # Errors
    /// A message that names the first obstacle, and counts the others.
    pub fn check_raise(
        self,
        nodes: impl IntoIterator<Item = (NodeId, Option<ClusterVersion>)>,
    ) -> Result<(), String> {
        let is_checked = |it: &(_, Option<_>)| it.1.is_some() || !planted(Bug::RaiseIgnoresUnknown);
        let mut obstacles =
            nodes.into_iter().filter(is_checked).filter(|(_, version)| *version < Some(self));
        let Some((NodeId(node), version)) = obstacles.next() else { return Ok(()) };
        let obstacle = match version {
            Some(version) => format!("runs release {}; upgrade it", version.release()),
            None => "does not respond, so its release is unknown; start or remove it".to_owned(),
        };
        let others = match obstacles.count() {
            0 => String::new(),
            count => format!(" (`treering upgrade status` lists {count} more such nodes)"),
        };
        Err(format!("cannot raise the cluster version to {self}: node {node} {obstacle}{others}"))
    }

    /// Checks that a binary that supports `supported` may join a cluster of this version.
    ///
    /// # Errors
    /// A message for the joining node.
    pub fn check_join(self, supported: ClusterVersion) -> Result<(), String> {
        match supported >= self || planted(Bug::JoinUnchecked) {
            true => Ok(()),
            false => Err(format!(
                "cluster version {self} requires release {} or later, and the joining node is \
                 older; upgrade that node",
                self.release()
            )),
        }
    }
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        Self::V1
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl TryFrom<u32> for ClusterVersion {
    type Error = String;

    fn try_from(number: u32) -> Result<ClusterVersion, String> {
        let (version, newest) = (Self::nearest(number), Self::NEWEST);
        (version.0 == number).then_some(version).ok_or_else(|| {
            format!("this binary supports the cluster versions 1 to {newest}, but not {number}")
        })
    }
}

impl Cluster {
    /// Returns the cluster version.
    pub fn version(&self) -> ClusterVersion {
        self.version
    }

    /// Returns whether the nodes may store and send `feature`.
    #[inline]
    pub fn allows(&self, feature: Feature) -> bool {
        self.version.allows(feature)
    }

    /// Raises the version, unless it is that high already, or `version` cannot be stored. Every
    /// node must support it; see [`ClusterVersion::check_raise`].
    pub fn raise(&mut self, version: ClusterVersion) {
        if version > self.version.max(ClusterVersion::V2) {
            self.version = version;
            self.epoch.0 += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V4: ClusterVersion = ClusterVersion(4);

    #[test]
    fn version_only_rises_and_survives_both_encodings() {
        let mut cluster = Cluster::default();
        for (number, expected, epoch) in [(2, 1, 0), (3, 3, 1), (1, 3, 1), (4, 4, 2), (3, 4, 2)] {
            let before = cluster.clone();
            cluster.raise(ClusterVersion(number));
            assert_eq!((cluster.version().0, cluster.epoch().0), (expected, epoch));
            assert_eq!(Cluster::decode(&cluster.encode()).unwrap(), cluster);
            let delta = cluster.encode_delta(&before);
            assert_eq!(before.apply_delta(&delta).unwrap(), cluster);
        }
    }

    #[test]
    fn state_of_a_later_version_is_refused_by_its_number() {
        let later = ClusterVersion(ClusterVersion::NEWEST.0 + 1);
        let error = Cluster::decode(&Cluster { version: later, ..Cluster::default() }.encode());
        assert!(error.unwrap_err().to_string().contains(&format!("but not {later}")));
    }

    #[test]
    fn raise_is_refused_for_an_older_or_unknown_node() {
        let check = |versions: &[Option<u32>]| {
            let nodes = (1..).map(NodeId).zip(versions.iter().map(|it| it.map(ClusterVersion)));
            V4.check_raise(nodes).err().unwrap_or_default()
        };
        assert_eq!(check(&[Some(4), Some(4)]), "");
        assert!(check(&[Some(4), Some(3)]).ends_with("node 2 runs release 0.3.0; upgrade it"));
        let error = check(&[None, Some(4), Some(3)]);
        assert!(error.contains("node 1 does not respond") && error.contains("1 more"), "{error}");
    }

    #[test]
    fn refusal_names_the_feature_and_the_command() {
        for &(feature, version, name) in FEATURES {
            let command = if version >= V4 { "upgrade finalize" } else { "upgrade status" };
            assert!(feature.refusal().contains(name) && feature.refusal().contains(command));
        }
    }
}
