//! Reads the Merkle leaves of the local replica.
//!
//! A record and the change of its digest become visible in one batch, also in a bulk load, and
//! before the write is acknowledged.

use std::ops::RangeInclusive;
use treering_archive::cluster::Digests;
use treering_archive::{ErrorKind, Result};
use treering_dataplane::driver::Driver;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::Token;
use treering_replication::cluster::Cluster;

/// Returns the leaves that cover `tokens`, if those are in one tablet. Blocks on the disk.
pub(super) fn read(
    driver: &Driver,
    cluster: &Cluster,
    id: KeyspaceId,
    tokens: RangeInclusive<u64>,
) -> Result<Digests> {
    let keyspace = cluster.keyspace(id).map_err(|it| ErrorKind::Unavailable.with_message(it))?;
    let has_split = || ErrorKind::Unavailable.with_message("the tablet has split");
    let [first, last] = [tokens.start(), tokens.end()].map(|it| keyspace.tablet_of(Token(*it)));
    if tokens.is_empty() {
        return Err(ErrorKind::Invalid.with_message("the range of tokens is empty"));
    } else if first != last {
        return Err(has_split());
    }
    let read = || driver.leaves(id, keyspace, tokens);
    let leaves = driver
        .read_complete_tablet(id, keyspace.settings().tablets, first, read)
        .ok_or_else(|| ErrorKind::Unavailable.with_message("it has no complete replica"))?
        .map_err(|error| ErrorKind::Unavailable.with_message(error))?
        .ok_or_else(has_split)?;
    let mut digests = Digests::default();
    (digests.leaf_shift, digests.leaves) = (leaves.shift, leaves.digests.into_iter().collect());
    Ok(digests)
}
