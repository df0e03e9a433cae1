//! The messages between the coordinator and the workers, which are JSON.

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::span::Span;
use crate::cluster::Host;
use crate::format::file::Node;
use crate::format::shift::Shift;
use crate::format::slice::Slice;
use crate::repository::to_json;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The number of logs, and of slices, that a node uploads at once.
pub(crate) const LANE_COUNT: usize = 2;
/// A task that can return a part of its work stops reading after this time.
pub(super) const READ_TIME_MAX: Duration = Duration::from_secs(5);
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);
const DIGESTS_TIMEOUT: Duration = Duration::from_secs(2);
const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);

/// Where and how fast a task uploads.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Destination {
    pub(crate) target: String,
    pub(crate) archive_id: u64,
    /// The sequence number of the new files.
    pub(crate) sequence: u64,
    pub(crate) bandwidth_bytes: u64,
}

/// The changes of a tablet between two positions.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct LogRange {
    pub(crate) span: Span,
    pub(crate) after: u64,
    pub(crate) until: u64,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Task {
    /// Tests the target.
    Check(Destination),
    /// Returns [`Host::digests`].
    Digests { keyspace: u32, first: u64, last: u64 },
    /// Uploads at most one file of changes, and returns [`Logged`].
    Log { destination: Destination, keyspace: u32, ranges: Vec<LogRange> },
    /// Like `Log`, but stores times in place of versions. A node of 0.3.0 rejects it.
    ShiftedLog { destination: Destination, keyspace: u32, ranges: Vec<LogRange>, shift: Shift },
    /// Brings a slice up to date, or the first part of it, and returns [`Copied`].
    Slice { destination: Destination, keyspace: u32, has_digests: bool, previous: Slice },
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Logged {
    pub(crate) node: Option<Node>,
    /// For the first ranges, the new position, and the error that has prevented more progress.
    pub(crate) positions: Vec<(u64, Option<Error>)>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Copied {
    pub(crate) slice: Slice,
    /// The largest version of its pages.
    pub(crate) version: u64,
    pub(crate) uploaded_bytes: u64,
}

impl Task {
    /// Executes the task on `node`. Fails as soon as that seems to be down.
    pub(crate) async fn send<T: DeserializeOwned>(&self, host: &dyn Host, node: u64) -> Result<T> {
        let is_brief = matches!(self, Task::Digests { .. });
        let deadline = Instant::now() + if is_brief { DIGESTS_TIMEOUT } else { UPLOAD_TIMEOUT };
        let expiry = async {
            sleep(LIVENESS_INTERVAL).await;
            while Instant::now() < deadline && host.live_nodes().contains(&node) {
                sleep(LIVENESS_INTERVAL).await;
            }
        };
        let reply = tokio::select! {
            biased;
            reply = host.call(node, to_json(self).into()) => reply,
            () = expiry => Err(ErrorKind::Unavailable.with_message("no response")),
        };
        let decode = |reply: bytes::Bytes| -> Result<T> {
            serde_json::from_slice(&reply).map_err(|it| ErrorKind::Invalid.with_message(it))?
        };
        reply.and_then(decode).map_err(|error| error.in_context(format!("node {node}")))
    }
}
