//! Options for a single write.

use crate::base::options::Durability;

/// Options for a write.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// How durable the write is when it returns `Ok`. `None` uses the database's
    /// [`Options::durability`](crate::Options::durability).
    pub durability: Option<Durability>,
}

impl WriteOptions {
    /// Returns options for a write that is synced to disk before it returns, so it survives power
    /// loss.
    pub fn sync() -> WriteOptions {
        WriteOptions { durability: Some(Durability::Sync) }
    }
}
