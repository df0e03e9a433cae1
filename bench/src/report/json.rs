//! The machine-readable report that `--json` writes: flags, machine, results and engine statistics.

use crate::engine::Stats;
use crate::flags::{Settings, TABLE};
use crate::report::header::Cpu;
use crate::report::memory;
use crate::report::result::BenchmarkResult;
use serde_json::{Map, Value, json};

/// Accumulates benchmark results for the JSON report.
pub(crate) struct JsonReport {
    benchmarks: Vec<Value>,
}

impl JsonReport {
    /// Creates an empty report.
    pub(crate) fn new() -> JsonReport {
        JsonReport { benchmarks: Vec::new() }
    }

    /// Adds the result of one run of a benchmark.
    pub(crate) fn add(
        &mut self,
        name: &str,
        run_index: u32,
        is_warmup: bool,
        threads: usize,
        result: &BenchmarkResult,
    ) {
        let mut latencies = Map::new();
        for (kind, kind_latencies) in &result.latencies {
            if let Some(histogram) = &kind_latencies.percentiles {
                let value_at = |percent| histogram.value_at_percentile(percent);
                latencies.insert(
                    kind.name().to_owned(),
                    json!({
                        "count": histogram.len(), "min": histogram.min(), "mean": histogram.mean(),
                        "stddev": histogram.stdev(),
                        "p50": value_at(50.0), "p75": value_at(75.0), "p90": value_at(90.0),
                        "p95": value_at(95.0), "p99": value_at(99.0),
                        "p99.9": value_at(99.9), "p99.99": value_at(99.99), "max": histogram.max(),
                    }),
                );
            }
        }
        self.benchmarks.push(json!({
            "name": name,
            "run": run_index,
            "warmup": is_warmup,
            "threads": threads,
            "operations": result.operations,
            "bytes": result.bytes,
            "elapsed_seconds": result.elapsed_seconds,
            "thread_seconds": result.thread_seconds,
            "ops_per_second": result.operations_per_second(),
            "mb_per_second": result.megabytes_per_second(),
            "micros_per_op": result.micros_per_operation(),
            "message": result.message.trim(),
            "latency_nanos": latencies,
        }));
    }

    /// Adds the result of a check such as `verify`.
    pub(crate) fn add_check(&mut self, name: &str, seconds: f64, figures: Value) {
        self.benchmarks
            .push(json!({ "name": name, "elapsed_seconds": seconds, "figures": figures }));
    }

    /// Returns the complete report.
    pub(crate) fn finish(self, settings: &Settings, date: &str, stats: &Stats) -> Value {
        let flags: Map<String, Value> = TABLE
            .iter()
            .map(|flag| {
                let text = settings.flags.text(flag.name).unwrap_or_default();
                (flag.name.to_owned(), Value::String(text))
            })
            .collect();
        let cpu = Cpu::read();
        let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        json!({
            "program": "db_bench",
            "engine": "treering",
            "version": env!("CARGO_PKG_VERSION"),
            "date": date,
            "seed": settings.seed,
            "directory": settings.directory.to_string_lossy(),
            "flags": flags,
            "notes": settings.notes,
            "machine": {
                "cpus": cpu.count, "cpu_model": cpu.model, "cpu_cache": cpu.cache,
                "kernel": kernel.trim(),
                "optimized": !cfg!(debug_assertions),
            },
            "benchmarks": self.benchmarks,
            "memory": {
                "peak_resident_bytes": memory::peak_resident_bytes(),
                "limit_bytes": settings.engine.memory_limit,
            },
            "stats": stats_value(stats),
        })
    }
}

fn stats_value(stats: &Stats) -> Value {
    let keyspaces: Vec<Value> = stats
        .keyspaces
        .iter()
        .map(|keyspace| {
            let levels: Vec<Value> = keyspace
                .levels
                .iter()
                .map(|level| {
                    json!({
                        "level": level.level, "files": level.files, "bytes": level.bytes,
                        "score": level.score, "compactions": level.compactions,
                        "read_bytes_upper": level.read_bytes_upper,
                        "read_bytes_lower": level.read_bytes_lower,
                        "write_bytes": level.write_bytes,
                        "moved_bytes": level.moved_bytes, "seconds": level.time.as_secs_f64(),
                        "keys_in": level.keys_in,
                        "keys_dropped": level.keys_dropped,
                    })
                })
                .collect();
            json!({ "name": keyspace.name, "levels": levels })
        })
        .collect();
    json!({
        "io_backend": stats.io_backend,
        "uptime_seconds": stats.uptime.as_secs_f64(),
        "keys_written": stats.keys_written,
        "debt_bytes": stats.compaction_debt_bytes,
        "user_bytes_written": stats.user_bytes_written,
        "wal_bytes": stats.wal_bytes,
        "wal_syncs": stats.wal_syncs,
        "flush_bytes": stats.flush_bytes,
        "flush_count": stats.flush_count,
        "compaction_read_bytes": stats.compaction_read_bytes,
        "compaction_write_bytes": stats.compaction_write_bytes,
        "compaction_count": stats.compaction_count,
        "stall_seconds": stats.stall_time.as_secs_f64(),
        "stall_count": stats.stall_count,
        "block_cache_hits": stats.block_cache_hits,
        "block_cache_misses": stats.block_cache_misses,
        "block_cache_bytes": stats.block_cache_bytes,
        "memtable_bytes": stats.memtable_bytes,
        "table_metadata_bytes": stats.table_metadata_bytes,
        "memory_limit": stats.memory_limit,
        "memory_used": stats.memory_used,
        "snapshot_count": stats.snapshot_count,
        "keyspaces": keyspaces,
    })
}
