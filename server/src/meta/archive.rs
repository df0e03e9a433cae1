//! The archive's [`Record`] in the metadata log.
//!
//! Any node can propose a new record. The state machine compares the revisions, so a conflict also
//! has a place in the log, up to which its proposer catches up.

use super::entry::Payload;
use super::error::MetaError;
use super::handle::Meta;
use super::state::Outcome;
use std::sync::Arc;
use tokio::sync::watch;
use treering_archive::cluster::Record;

impl Meta {
    /// Returns the archive's record. A later call of [`Meta::state`] is at least as new.
    pub(crate) fn archive(&self) -> Arc<Record> {
        self.archive.borrow().clone()
    }

    /// Returns a receiver that holds the current record.
    pub(crate) fn watch_archive(&self) -> watch::Receiver<Arc<Record>> {
        self.archive.clone()
    }

    /// Commits `next` if its revision follows the current one, and returns whether it did. This
    /// node has then applied the log up to that decision.
    ///
    /// The first call extends Raft, and is refused unless every node supports that.
    pub(crate) async fn replace_archive(&self, next: Arc<Record>) -> Result<bool, MetaError> {
        let (outcome, index) = self.propose_with_retry(Payload::Archive(next)).await?;
        self.await_applied(index).await;
        self.has_applied(index).then_some(outcome == Outcome::Done).ok_or(MetaError::NoLeader)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::meta::raft_keyspaces::tests::join;
    use crate::meta::{Address, Change};
    use treering_dataplane::base::clock::Clock;
    use treering_dataplane::net::dial::Dialer;
    use treering_lsm::{Db, Options};
    use treering_replication::base::ids::NodeId;

    pub(in crate::meta) fn record(revision: u64, target: &str) -> Arc<Record> {
        let mut record = Record::default();
        (record.revision, record.settings.target) = (revision, target.to_owned());
        Arc::new(record)
    }

    async fn single_node(db: &Db) -> Meta {
        let meta = Meta::start(db, NodeId(1), 1, Dialer::default(), Clock::start()).await.unwrap();
        meta.bootstrap(&Address::default()).await.unwrap();
        for change in [Change::Found { id: 1, name: "forest".to_owned() }, join(1, None)] {
            meta.change(change).await.unwrap();
        }
        meta
    }

    #[tokio::test]
    async fn only_the_next_revision_is_stored_and_only_the_first_changes_the_state() {
        let directory = tempfile::tempdir().unwrap();
        let meta = single_node(&Db::open(directory.path(), Options::default()).unwrap()).await;
        assert!(!meta.state().cluster.has_extended_raft());
        assert!(meta.replace_archive(record(1, "/oak")).await.unwrap());
        let state = meta.state();
        assert!(state.cluster.has_extended_raft());
        for (revision, target, current) in [
            (1, "/elm", "/oak"),
            (3, "/elm", "/oak"),
            (2, "/ash", "/ash"),
            (2, "/ash", "/ash"),
            (1, "/oak", "/ash"),
        ] {
            let is_stored = meta.replace_archive(record(revision, target)).await.unwrap();
            assert_eq!((is_stored, &*meta.archive().settings.target), (target == current, current));
        }
        assert!(Arc::ptr_eq(&meta.state(), &state));
        meta.stop().await;
    }

    #[tokio::test]
    async fn record_is_refused_while_the_version_of_a_node_is_unknown() {
        let directory = tempfile::tempdir().unwrap();
        let meta = single_node(&Db::open(directory.path(), Options::default()).unwrap()).await;
        let (silent, mut change) =
            (std::net::TcpListener::bind("127.0.0.1:0").unwrap(), join(2, None));
        if let Change::Join { address, .. } = &mut change {
            address.peer = silent.local_addr().unwrap().to_string();
        }
        meta.change(change).await.unwrap();
        let error = meta.replace_archive(record(1, "/oak")).await.unwrap_err();
        assert!(error.to_string().contains("later than 0.2.0"), "{error}");
        assert_eq!(meta.archive().revision, 0);
        meta.stop().await;
    }
}
