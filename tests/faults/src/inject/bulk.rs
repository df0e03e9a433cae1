//! The keyspace whose data fills disks.

use crate::connection::Channel;
use crate::keys::PlainKey;
use bytes::Bytes;
use tokio::task::JoinSet;
use tonic::Status;
use treering_client::proto::Level;
use treering_random::Random;

pub(super) const KEYSPACE: &str = "bulk";
pub(super) const BATCH_COUNT: usize = 16;

/// Writes incompressible values concurrently, and returns the first error.
pub(super) async fn put_batch(
    channel: Channel,
    value_bytes: usize,
    level: Level,
    random: &mut Random,
) -> Result<(), Status> {
    let mut puts = JoinSet::new();
    for _ in 0..BATCH_COUNT {
        let key = PlainKey { keyspace: KEYSPACE.to_owned(), name: random.next_u64().to_string() };
        let value = (0..value_bytes / 8).flat_map(|_| random.next_u64().to_le_bytes());
        let (channel, value) = (channel.clone(), Bytes::from_iter(value));
        puts.spawn(async move { key.put(channel, value, level).await });
    }
    puts.join_all().await.into_iter().collect()
}
