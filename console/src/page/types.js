// The types of the JSON that the node sends. Only the type checker reads this file.
// The sources are `view.rs`, `chart.rs` and `ring.rs`.

/**
 * @typedef {object} Snapshot
 * @property {number} time_ms The cluster time of the collection.
 * @property {number} interval_ms The time between two snapshots.
 * @property {string} cluster
 * @property {number} epoch The version of the cluster metadata.
 * @property {number} node The node that serves the page.
 * @property {number | null} leader
 * @property {Problem[]} problems The most urgent first.
 * @property {string | null} upgrade Describes an upgrade that is not finalized.
 * @property {ClusterNode[]} nodes
 * @property {Keyspace[]} keyspaces
 * @property {{count: number, tables: DynamoDbTable[]}} dynamodb
 * @property {Archive | null} archive Null if it was never started.
 * @property {(HotSpot & {key: string, is_truncated: boolean})[]} hot_keys
 * @property {(HotSpot & {disk_bytes: number})[]} hot_tablets
 * @property {ClusterEvent[]} events The newest first.
 * @property {Autoscaler} autoscaler
 * @property {Chart[]} charts
 */

/**
 * @typedef {object} Problem
 * @property {"critical" | "warning"} severity
 * @property {string} title
 * @property {string[]} effects
 * @property {string[]} reports
 * @property {{purpose: string, command: string}[]} remedies
 */

/**
 * @typedef {object} ClusterNode
 * @property {number} id
 * @property {string} address
 * @property {string} datacenter
 * @property {string} rack
 * @property {number} weight
 * @property {"up" | "down" | "degraded" | "draining" | "drained"} state
 * @property {boolean} is_voter
 * @property {number | null} down_s
 * @property {boolean} is_in_maintenance
 * @property {number} replicas The number of tablet replicas.
 * @property {NodeReport | null} report Null if the node is down or has not responded yet.
 */

/**
 * @typedef {object} NodeReport
 * @property {string | null} version
 * @property {number} uptime_s
 * @property {number} disk_bytes
 * @property {number | null} disk_capacity_bytes
 * @property {number | null} cpu_ratio
 * @property {number | null} requests_per_s
 * @property {number | null} p99_s
 * @property {number} hints_stored
 * @property {number} hints_delivered
 * @property {number} substitute_records
 * @property {number} raft_leaders
 * @property {number} repair_age_s
 * @property {NodeStorage | null} storage Null if the node runs an earlier version.
 */

/**
 * @typedef {object} NodeStorage
 * @property {{files: number, bytes: number}[]} levels
 * @property {number} memtable_bytes
 * @property {number} debt_bytes
 */

/**
 * @typedef {object} Keyspace
 * @property {number} id
 * @property {string} name
 * @property {string} engine
 * @property {string} factor
 * @property {boolean} is_sloppy
 * @property {boolean} is_last_writer_wins
 * @property {number} tablets
 * @property {boolean} has_fixed_tablets
 * @property {number | null} split_target The number of tablets after the pending splits.
 * @property {number} tablet_bytes_mean
 * @property {number} tablet_bytes_max
 * @property {number} unavailable_tablets
 * @property {number} under_replicated_tablets
 * @property {number} moves_left
 * @property {number | null} moves_left_s
 * @property {number} disk_bytes
 * @property {number | null} repair_age_s
 */

/**
 * @typedef {object} DynamoDbTable
 * @property {string} keyspace
 * @property {string} name
 * @property {number} indexes
 * @property {number} backfills The indexes that are being built.
 * @property {boolean} has_stream
 * @property {number} reads
 * @property {number} writes
 * @property {number | null} index_lag_s Null without a global index.
 */

/**
 * @typedef {object} Archive
 * @property {boolean} is_running
 * @property {string} target
 * @property {number} keep_ms
 * @property {number} interval_ms
 * @property {number} bandwidth_bytes
 * @property {number} backlog_bytes
 * @property {number} now_ms
 * @property {string[]} problems
 * @property {ArchivedKeyspace[]} keyspaces
 * @property {string[]} omitted_keyspaces
 */

/**
 * @typedef {object} ArchivedKeyspace
 * @property {string} name
 * @property {boolean} is_continuous
 * @property {boolean} is_dropped
 * @property {{first_ms: number, last_ms: number}[]} windows The oldest first.
 * @property {number | null} lag_s Null if the keyspace is dropped or has no window.
 * @property {number} protected_ms The writes before this time can be restored.
 * @property {number} base_bytes
 * @property {number | null} pending_percent
 */

/**
 * @typedef {object} HotSpot
 * @property {string} keyspace
 * @property {number} tablet
 * @property {number} requests_per_s
 * @property {number[]} nodes
 */

/**
 * @typedef {object} Autoscaler
 * @property {"on" | "dry-run" | "off"} mode
 * @property {number} min_nodes
 * @property {number | null} max_nodes
 * @property {number} target_percent
 * @property {number} data_nodes
 * @property {string | null} step
 * @property {string} explanation
 * @property {ClusterEvent[]} history The newest first.
 */

/**
 * @typedef {object} Chart
 * @property {string} id
 * @property {string} title
 * @property {"seconds" | "per_second"} unit
 * @property {string} svg
 * @property {number} width In SVG units, like `plot_left` and `plot_right`.
 * @property {number} plot_left
 * @property {number} plot_right
 * @property {number} end_ms The time of the last value.
 * @property {number} step_ms The time between two values.
 * @property {{name: string, values: (number | null)[]}[]} series
 */

/** @typedef {{time_ms: number, kind: string, text: string}} ClusterEvent */
/** @typedef {{id: number, replicas: number[], moves_to: number[], is_switched: boolean}} Tablet */
/** @typedef {{tablets: number, segments: Tablet[]}} Ring */
/** @typedef {{token: string, tablet: Tablet}} KeyLocation */
