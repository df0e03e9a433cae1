//! The error of a metadata change.

/// The error of a metadata change.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MetaError {
    /// The change is invalid and was rejected.
    #[error("{0}")]
    Refused(String),
    /// No leader is reachable, usually because a majority of the voters is down.
    #[error(
        "no metadata leader is reachable, and cluster changes require a majority of the voters; \
         the change may still be applied when they return. Check which nodes are down"
    )]
    NoLeader,
}
