//! Decides which release can read a message or a stored cluster state.
//!
//! The numbers here are those of the released sources. They deliberately use none of the product's
//! constants and decoders, which would follow a change of format. Whatever no release up to 0.3.0
//! can read requires the newest version.

use crate::base::coding::{take_bytes, take_u8, take_varint};
use crate::cluster::ClusterVersion;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const V1: ClusterVersion = ClusterVersion::V1;
const V2: ClusterVersion = ClusterVersion::V2;
const V3: ClusterVersion = ClusterVersion::V3;
const NEWEST: ClusterVersion = ClusterVersion::NEWEST;

/// The system keys of a node's cluster state and of its deltas start with this.
pub(super) const STATE_PREFIX: &[u8] = b"cluster";

/// Returns the version that is required to read an encoded cluster state or delta.
pub(super) fn version_of_state(bytes: &[u8]) -> ClusterVersion {
    let Some((body, checksum)) = bytes.split_last_chunk() else { return NEWEST };
    match (0..2).find(|seed| xxh3_64_with_seed(body, *seed) == u64::from_le_bytes(*checksum)) {
        Some(0) => V1,
        Some(_) => V3,
        None => NEWEST,
    }
}

/// A message without its envelope.
#[derive(Clone, Copy, Debug)]
pub(super) enum Body<'a> {
    Control(&'a [u8]),
    Quorum(&'a [u8]),
    Raft(&'a [u8]),
}

impl Body<'_> {
    pub(super) fn of(mut message: &[u8], is_raft: bool) -> Body<'_> {
        let keyspace = take_varint(&mut message).and_then(|_epoch| take_varint(&mut message));
        match keyspace {
            Some(0) => Body::Control(message),
            _ if is_raft => Body::Raft(message),
            _ => Body::Quorum(message),
        }
    }

    /// Returns the version that is required to read this message.
    pub(super) fn version(self) -> ClusterVersion {
        self.released_version().unwrap_or(NEWEST)
    }

    fn released_version(self) -> Option<ClusterVersion> {
        match self {
            Body::Control(mut rest) => match take_u8(&mut rest)? {
                0..=2 => Some(V1),
                3 => take_bytes(&mut rest).map(version_of_state),
                4 | 6 => Some(V2),
                5 => (0..take_varint(&mut rest)?).try_fold(V2, |version, _| {
                    let _epoch = take_varint(&mut rest)?;
                    Some(version.max(version_of_state(take_bytes(&mut rest)?)))
                }),
                _ => None,
            },
            Body::Quorum([1, 0..15, ..] | [2..=4, ..]) => Some(V1),
            Body::Quorum([1, 15..24, ..]) => Some(V2),
            Body::Quorum([1, 24..28, ..] | [5, ..]) => Some(V3),
            Body::Quorum(_) => None,
            Body::Raft(mut rest) => match take_varint(&mut rest).map(|_range| rest)? {
                [1, 0, forward @ ..] => {
                    let mut rest = forward;
                    let _id_and_timeout = (take_varint(&mut rest)?, take_varint(&mut rest)?);
                    [V2, V2, V2, V3, V3, V3].get(usize::from(take_u8(&mut rest)?)).copied()
                }
                [0, ..] | [1, 1..6, ..] => Some(V2),
                [1, 6..15, ..] | [2 | 3, ..] => Some(V3),
                _ => None,
            },
        }
    }

    /// Returns whether this is a query for runs of tombstones.
    pub(super) fn is_run_query(self) -> bool {
        matches!(self, Body::Quorum([1, 26, ..]))
    }
}

/// Clears the flags of a heartbeat that `binary` neither sends nor reads. A process whose
/// heartbeats are masked in both directions uses only the messages of that release.
pub(super) fn mask_heartbeat(message: Bytes, binary: ClusterVersion) -> Bytes {
    if binary >= V3 || !matches!(Body::of(&message, false), Body::Control([0 | 4, ..])) {
        return message;
    }
    let mut bytes = message.to_vec();
    *bytes.last_mut().expect("a heartbeat ends with its flags") &=
        if binary == V2 { 127 } else { 0 };
    bytes.into()
}
