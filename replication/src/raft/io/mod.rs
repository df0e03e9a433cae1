//! How a group reaches the store, its peers and the cluster state.
//!
//! | module | job |
//! | --- | --- |
//! | `context` | [`Io`], which each step of a group receives, and the state that groups share |
//! | `message` | the wire format |
//! | `writer` | writes to the store, and holds messages until the writes are durable |
//! | `confirmation` | confirms the leaders of many groups with one message to each peer |
//! | `full_disk` | keeps groups working on the reserve of a full disk |
//! | `pace` | spaces the splits of the groups |
//! | `timing` | the engine's tick |
//! | `lineage` | relates the range of a group to the current tablets |

pub(super) mod confirmation;
mod context;
pub(super) mod full_disk;
pub(super) mod lineage;
pub(super) mod message;
mod pace;
pub(super) mod timing;
pub(super) mod writer;

pub use context::RaftLimits;
pub(super) use context::{
    Call, Caller, GROUP_TOKEN_BASE, Input, Io, Purpose, ROUND_TOKEN, Shared, is_suspect,
    request_bytes, timeline_version,
};
