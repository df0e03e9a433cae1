//! Divides the `memory` setting between the storage engine and the server's buffers.

use treering_replication::request::VALUE_BYTES_MAX;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// Memory for one value of the maximum size, with its key and options.
const LARGEST_PUT_BYTES: usize = VALUE_BYTES_MAX + MIB;
/// The storage engine gets at least this much, or the whole setting if that is smaller.
const ENGINE_BYTES_MIN: u64 = 32 << 20;
/// The `memory` setting is clamped to this range when buffer limits are derived from it. With less,
/// a node could not handle the largest value. With more, longer queues would only add latency.
const SCALE_BYTES_MIN: usize = 256 * MIB;
const SCALE_BYTES_MAX: usize = 4096 * MIB;

/// The limits derived from the `memory` setting.
///
/// No workload fills all buffers at once, so the buffer limits may add up to more than the memory
/// that is left after the storage engine's share.
#[derive(Clone, Copy, Debug)]
pub struct MemoryPlan {
    /// `Options::memory_limit` of the storage engine.
    pub engine_bytes: u64,
    /// Maximum number of open client connections.
    pub(crate) connection_count: usize,
    /// Maximum number of open watches. Together they take about 1/4 of `call_bytes`.
    pub(crate) watch_count: usize,
    /// Memory for change streams, and for the watches that share a stream.
    pub(crate) poll_bytes: usize,
    /// HTTP/2 receive window of a client's stream.
    pub(crate) stream_window_bytes: usize,
    /// Largest HTTP/2 frame from a client. Each connection keeps a buffer of this size.
    pub(crate) frame_bytes: usize,
    /// Memory for the state of open calls.
    pub(crate) call_bytes: usize,
    /// Memory for the receive windows of streams that are waiting for admission, and for
    /// incomplete DynamoDB requests.
    pub(crate) waiting_bytes: usize,
    /// Size of each of the 4 pools for received messages (medium and large, for clients and for
    /// peers).
    pub(crate) message_bytes: usize,
    /// Maximum size of a request after decoding.
    pub(crate) request_bytes_max: usize,
    /// Upper bound of the in-flight window.
    pub in_flight_bytes: usize,
    /// Memory for the requests that the replication layer is coordinating.
    pub(crate) replication_bytes: usize,
    /// Total memory for the send queues of all peer links.
    pub(crate) link_bytes: usize,
    /// Memory for responses that clients have not received yet.
    pub(crate) response_bytes: usize,
    /// Memory for the large blocks that the allocator keeps for reuse.
    pub spare_block_bytes: usize,
    /// Memory for the archive's uploads, which is allocated only while they run.
    pub archive_bytes: usize,
    /// Memory for sorting and reading ahead in all restores of DynamoDB tables together.
    pub table_restore_bytes: usize,
}

impl MemoryPlan {
    pub fn new(memory_bytes: u64) -> MemoryPlan {
        let total_bytes = usize::try_from(memory_bytes).unwrap_or(usize::MAX).max(SCALE_BYTES_MIN);
        let scale_bytes = total_bytes.min(SCALE_BYTES_MAX);
        let buffer_bytes = (112 * MIB + scale_bytes / 16) as u64;
        MemoryPlan {
            engine_bytes: (memory_bytes - buffer_bytes.min(memory_bytes / 2))
                .max(memory_bytes.min(ENGINE_BYTES_MIN)),
            connection_count: total_bytes / (128 * KIB),
            watch_count: total_bytes / (256 * KIB),
            poll_bytes: scale_bytes / 8,
            stream_window_bytes: (scale_bytes / 1024).min(MIB),
            frame_bytes: (scale_bytes / (16 * KIB)).min(128 * KIB),
            call_bytes: total_bytes / 8,
            waiting_bytes: scale_bytes / 8,
            message_bytes: scale_bytes / 16,
            request_bytes_max: (scale_bytes / 16).max(LARGEST_PUT_BYTES),
            in_flight_bytes: (scale_bytes / 32).min(64 * MIB),
            replication_bytes: scale_bytes / 16 * 7,
            link_bytes: scale_bytes / 8,
            response_bytes: (scale_bytes / 8).max(2 * LARGEST_PUT_BYTES),
            spare_block_bytes: (scale_bytes / 32).min(64 * MIB),
            archive_bytes: scale_bytes / 16,
            table_restore_bytes: (scale_bytes / 16).min(36 * MIB),
        }
    }
}

impl Default for MemoryPlan {
    /// Returns the plan for components that are started without a `memory` setting.
    fn default() -> MemoryPlan {
        MemoryPlan::new(SCALE_BYTES_MAX as u64)
    }
}
