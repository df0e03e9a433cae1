//! Maintains the files that a node needs to rejoin after corruption, and those that it leaves.

use crate::node::identity::Identity;
use crate::node::membership::member_file::Member;
use crate::node::membership::set_aside::SetAside;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::sleep;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::supervisor::report_error;
use treering_dataplane::base::task::run_blocking;
use treering_meta::{Meta, MetaState};

const INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the member file up to date, and deletes the files that were set aside.
pub(super) async fn maintain(meta: Meta, identity: Identity, data: PathBuf) -> Infallible {
    let mut files = Files { data, identity, written: None, set_aside: None };
    let mut has_failed = false;
    loop {
        let state = meta.state();
        let (result, returned) = run_blocking(move || (files.update(&state), files)).await;
        files = returned;
        if let Some(error) = result.as_ref().err().filter(|_| !has_failed) {
            tracing::warn!(%error, "cannot update the data directory; retrying");
        }
        has_failed = result.map_err(report_error).is_err();
        sleep(INTERVAL).await;
    }
}

struct Files {
    data: PathBuf,
    identity: Identity,
    written: Option<Member>,
    /// `None` until they are listed. Only a start adds any.
    set_aside: Option<Vec<SetAside>>,
}

impl Files {
    fn update(&mut self, state: &MetaState) -> Result<()> {
        // A node that has just joined has no metadata yet.
        let is_member = state.addresses.contains_key(&self.identity.node);
        let member = Member::new(self.identity, state);
        // Deleting comes first, because it may make room for the member file.
        let deleted = self.delete_set_aside(is_member.then_some(state));
        if is_member && self.written.as_ref() != Some(&member) {
            member.write(&self.data)?;
            self.written = Some(member);
        }
        deleted.map_err(Error::file(&self.data))
    }

    fn delete_set_aside(&mut self, state: Option<&MetaState>) -> std::io::Result<()> {
        let remaining = match &mut self.set_aside {
            Some(remaining) => remaining,
            None => self.set_aside.insert(SetAside::list(&self.data)?),
        };
        while let Some(old) = remaining.last() {
            let is_replaced = state.is_some_and(|state| {
                let mut tablets = state.cluster.keyspaces().flat_map(|(_, it)| it.tablets());
                !tablets.any(|(_, tablet)| tablet.members().contains(old.node))
            });
            // The operator may have deleted it.
            if old.path.exists() {
                if !is_replaced && !old.is_in_the_way(u64::MAX)? {
                    break;
                }
                old.delete()?;
                tracing::info!("deleted the corrupt data of node {}", old.node.0);
            }
            remaining.pop();
        }
        Ok(())
    }
}
