//! Options for a single write.

use crate::base::options::Durability;

/// Choices for one write.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// What `Ok` means; `None` takes the database's [`Options::durability`](crate::Options::durability).
    pub durability: Option<Durability>,
}

impl WriteOptions {
    /// Writes that survive power loss once `Ok` is returned.
    pub fn sync() -> WriteOptions {
        WriteOptions { durability: Some(Durability::Sync) }
    }
}
