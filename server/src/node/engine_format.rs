//! Keeps the format of the node's database at the one that the cluster version names.
//!
//! A node creates its database before it knows its cluster, and so with the oldest format.

use std::time::Duration;
use treering_dataplane::base::supervisor::report_error;
use treering_dataplane::base::task::run_blocking;
use treering_lsm::{Db, FormatVersion};
use treering_meta::Meta;
use treering_replication::cluster::ClusterVersion;

/// The pause after a failed raise, whose usual cause is a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns the format that the nodes of a cluster with this version write.
pub(crate) fn of(version: ClusterVersion) -> FormatVersion {
    FormatVersion::from_number(version.engine_format()).expect("the engine has every listed format")
}

/// Raises the format of `db` whenever the stored cluster version allows that.
pub(crate) async fn maintain(meta: Meta, db: Db) {
    // Asking `db` for its format could block on the disk.
    let (mut states, mut reached) = (meta.watch(), of(ClusterVersion::default()));
    states.mark_changed();
    while states.changed().await.is_ok() {
        let (format, db) = (of(states.borrow_and_update().cluster.version()), db.clone());
        if format <= reached {
            continue;
        }
        match run_blocking(move || db.raise_format_version(format)).await {
            Ok(()) => reached = format,
            Err(error) => {
                tracing::warn!(%error, "cannot raise the engine format to {format}; retrying");
                report_error(error);
                tokio::time::sleep(RETRY_DELAY).await;
                states.mark_changed();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finalized_version_raises_the_format() {
        for version in ClusterVersion::all() {
            assert_eq!(of(version) == FormatVersion::V3, version.is_automatic(), "{version}");
        }
        assert_eq!(of(ClusterVersion::NEWEST), FormatVersion::NEWEST);
    }
}
