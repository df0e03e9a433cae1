//! The codec of versions in the peer protocol.
//!
//! Each node reports a protocol number, which stands for the newest cluster version that its binary
//! supports. 0.1.0 reports none, 0.2.0 reports 4, and later releases report their version plus 3.

use treering_replication::cluster::{ClusterVersion, Feature};

const OFFSET: u32 = 3;

/// The protocol number that this build reports.
pub const PROTOCOL: u32 = ClusterVersion::NEWEST.number() + OFFSET;

/// The `version` in a `Hello` response. The releases up to 0.3.0 join only through a member that
/// reports one near their own, and all of them accept this one. Later releases ignore it.
pub(crate) const HANDSHAKE_VERSION: &str = "0.2.0";

/// The refusal that 0.3.0 sends for any of its features, and recognizes by its text.
const V3_REFUSAL: &str = "tablet splits, the archive, DynamoDB tables and change streams require \
    every node to run a version later than 0.2.0, and some are down or older; start or upgrade \
    them";

/// Returns the newest version that both this build and the sender of `protocol` support.
pub(crate) fn version_of(protocol: u32) -> ClusterVersion {
    match protocol {
        4 | 5 => ClusterVersion::V2,
        _ => ClusterVersion::nearest(protocol.saturating_sub(OFFSET)),
    }
}

/// Encodes the refusal of a proposal for its proposer, which has reported `protocol`.
pub(crate) fn encode_refusal(reason: String, protocol: u32) -> String {
    let is_recognized =
        version_of(protocol) == ClusterVersion::V3 && reason == Feature::Splits.refusal();
    if is_recognized { V3_REFUSAL.to_owned() } else { reason }
}

/// Decodes the refusal of a proposal that uses `feature`.
pub(crate) fn decode_refusal(reason: String, feature: Option<Feature>) -> String {
    feature.filter(|_| reason == V3_REFUSAL).map_or(reason, Feature::refusal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_numbers_of_the_releases_map_to_their_versions() {
        let releases = [0, 4, 6].map(|protocol| version_of(protocol).release());
        assert_eq!(releases, ["0.1.0", "0.2.0", "0.3.0"]);
        assert_eq!([PROTOCOL, u32::MAX].map(version_of), [ClusterVersion::NEWEST; 2]);
    }

    #[test]
    fn refused_split_is_recognized_across_releases() {
        let refusal = Feature::Splits.refusal();
        assert_eq!(encode_refusal(refusal.clone(), PROTOCOL), refusal);
        let released = encode_refusal(refusal.clone(), 6);
        assert_ne!(released, refusal);
        assert_eq!(decode_refusal(released, Some(Feature::Splits)), refusal);
    }
}
