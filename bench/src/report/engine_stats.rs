//! Formats engine statistics in the text layout that RocksDB's scripts parse.
//!
//! RocksDB's `tools/benchmark.sh` greps for `^Uptime(secs)`, `^Cumulative writes`,
//! `^Cumulative stall`, `^Stalls(count)`, `^Cumulative compaction`, `^Flush(GB)`, `^ Totals` and
//! `^Blob file count`, and selects columns by position. The columns therefore match RocksDB up to
//! 11.4. Columns for blob files and ingested files are always 0; the other columns include blob
//! files. Commit groups are not counted and are omitted.

use crate::engine::{KeyspaceStats, Stats};
use std::fmt::Write;
use std::time::Duration;

const MB: f64 = 1048576.0;
const GB: f64 = MB * 1024.0;

/// Compaction counters of one level, or their sum over several levels.
#[derive(Clone, Copy, Default)]
struct CompactionCounters {
    read_bytes_upper: u64,
    read_bytes_lower: u64,
    write_bytes: u64,
    moved_bytes: u64,
    time: Duration,
    cpu_time: Duration,
    compactions: u64,
    keys_in: u64,
    keys_dropped: u64,
}

/// Formats the output of `stats`. It keeps the previous values to compute the interval statistics.
#[derive(Default)]
pub(crate) struct StatsFormatter {
    previous: Stats,
    previous_writes: u64,
    previous_counters: CompactionCounters,
}

impl StatsFormatter {
    /// Clears the previous values. Must be called when the engine's counters are reset.
    pub(crate) fn reset(&mut self) {
        *self = StatsFormatter::default();
    }

    /// Formats `stats` and starts a new interval. `writes` is the number of write calls that
    /// `db_bench` has made, which the engine does not count.
    pub(crate) fn format(&mut self, stats: &Stats, writes: u64) -> String {
        let mut text = String::new();
        let total = self.write_levels(&mut text, stats);
        self.write_summary(&mut text, stats, total);
        self.write_db_stats(&mut text, stats, writes);
        self.previous = stats.clone();
        self.previous_writes = writes;
        self.previous_counters = total;
        text
    }

    fn write_levels(&self, text: &mut String, stats: &Stats) -> CompactionCounters {
        let mut total = CompactionCounters::default();
        let (mut files, mut bytes) = (0, 0);
        for keyspace in &stats.keyspaces {
            write_level_header(text, &keyspace.name, "Level");
            for level in &keyspace.levels {
                let counters = CompactionCounters {
                    read_bytes_upper: level.read_bytes_upper,
                    read_bytes_lower: level.read_bytes_lower,
                    write_bytes: level.write_bytes,
                    moved_bytes: level.moved_bytes,
                    time: level.time,
                    cpu_time: level.cpu_time,
                    compactions: level.compactions,
                    keys_in: level.keys_in,
                    keys_dropped: level.keys_dropped,
                };
                let input_bytes =
                    if level.level == 0 { stats.flush_bytes } else { counters.read_bytes_upper };
                total = total.plus(counters);
                files += level.files;
                bytes += level.bytes;
                if level.files > 0 || !counters.time.is_zero() {
                    let name = format!("L{}", level.level);
                    let write_amplification = ratio(counters.write_bytes, input_bytes);
                    write_level_line(
                        text,
                        &name,
                        level.files,
                        level.bytes,
                        level.score,
                        write_amplification,
                        counters,
                    );
                }
            }
        }
        write_level_line(
            text,
            "Sum",
            files,
            bytes,
            0.0,
            ratio(total.write_bytes, stats.flush_bytes),
            total,
        );
        let flushed_bytes = stats.flush_bytes.saturating_sub(self.previous.flush_bytes);
        let interval = total.minus(self.previous_counters);
        write_level_line(
            text,
            "Int",
            0,
            0,
            0.0,
            ratio(interval.write_bytes, flushed_bytes),
            interval,
        );
        total
    }

    fn write_summary(&self, text: &mut String, stats: &Stats, total: CompactionCounters) {
        let previous = &self.previous;
        let seconds = stats.uptime.as_secs_f64();
        let interval_seconds = seconds - previous.uptime.as_secs_f64();
        let gb = |bytes: u64| bytes as f64 / GB;
        let rate = |bytes: u64, seconds: f64| bytes as f64 / MB / seconds.max(0.001);
        let interval = total.minus(self.previous_counters);
        write_blob_line(text, stats);
        // Writing to a `String` cannot fail.
        let _ = write!(
            text,
            "Uptime(secs): {seconds:.1} total, {interval_seconds:.1} interval\n\
             Flush(GB): cumulative {:.3}, interval {:.3}\n\
             AddFile(GB): cumulative 0.000, interval 0.000\n\
             AddFile(Total Files): cumulative 0, interval 0\n\
             AddFile(L0 Files): cumulative 0, interval 0\n\
             AddFile(Keys): cumulative 0, interval 0\n",
            gb(stats.flush_bytes),
            gb(stats.flush_bytes.saturating_sub(previous.flush_bytes)),
        );
        for (label, counters, seconds) in
            [("Cumulative", total, seconds), ("Interval", interval, interval_seconds)]
        {
            let read_bytes = counters.read_bytes_upper + counters.read_bytes_lower;
            let _ = writeln!(
                text,
                "{label} compaction: {:.2} GB write, {:.2} MB/s write, {:.2} GB read, {:.2} MB/s \
                 read, {:.1} seconds",
                gb(counters.write_bytes),
                rate(counters.write_bytes, seconds),
                gb(read_bytes),
                rate(read_bytes, seconds),
                counters.time.as_secs_f64(),
            );
        }
        // Treering has a single, gradual write throttle. The closest RocksDB counter is the
        // slowdown for pending compaction bytes.
        let _ = write!(
            text,
            "Stalls(count): 0 level0_slowdown, 0 level0_slowdown_with_compaction, 0 \
             level0_numfiles, 0 level0_numfiles_with_compaction, 0 stop for \
             pending_compaction_bytes, {} slowdown for pending_compaction_bytes, 0 \
             memtable_compaction, 0 memtable_slowdown, interval {} total count\nBlock cache: \
             usage: {} hits: {} misses: {}\nCompaction debt: {}\n",
            stats.stall_count,
            stats.stall_count.saturating_sub(previous.stall_count),
            human_bytes(stats.block_cache_bytes),
            stats.block_cache_hits,
            stats.block_cache_misses,
            human_bytes(stats.compaction_debt_bytes),
        );
    }

    fn write_db_stats(&self, text: &mut String, stats: &Stats, writes: u64) {
        let previous = &self.previous;
        let seconds = stats.uptime.as_secs_f64();
        let interval_seconds = seconds - previous.uptime.as_secs_f64();
        let _ = write!(
            text,
            "\n** DB Stats **\nUptime(secs): {seconds:.1} total, {interval_seconds:.1} interval\n"
        );
        let cumulative = WriteStats {
            label: "Cumulative",
            seconds,
            writes,
            keys: stats.keys_written,
            user_bytes: stats.user_bytes_written,
            wal_bytes: stats.wal_bytes,
            syncs: stats.wal_syncs,
            stall_time: stats.stall_time,
        };
        let interval = WriteStats {
            label: "Interval",
            seconds: interval_seconds,
            writes: writes.saturating_sub(self.previous_writes),
            keys: stats.keys_written.saturating_sub(previous.keys_written),
            user_bytes: stats.user_bytes_written.saturating_sub(previous.user_bytes_written),
            wal_bytes: stats.wal_bytes.saturating_sub(previous.wal_bytes),
            syncs: stats.wal_syncs.saturating_sub(previous.wal_syncs),
            stall_time: stats.stall_time.saturating_sub(previous.stall_time),
        };
        cumulative.write(text);
        interval.write(text);
    }
}

/// Write statistics for one period: cumulative, or since the previous report.
struct WriteStats {
    label: &'static str,
    seconds: f64,
    writes: u64,
    keys: u64,
    user_bytes: u64,
    wal_bytes: u64,
    syncs: u64,
    stall_time: Duration,
}

impl WriteStats {
    fn write(&self, text: &mut String) {
        let label = self.label;
        let seconds = self.seconds.max(0.001);
        // RocksDB reports the interval's ingest in MB and the cumulative ingest in GB.
        let ingest = match label {
            "Interval" => format!("{:.2} MB", self.user_bytes as f64 / MB),
            _ => format!("{:.2} GB", self.user_bytes as f64 / GB),
        };
        let _ = write!(
            text,
            "{label} writes: {} writes, {} keys, ingest: {ingest}, {:.2} MB/s\n{label} WAL: {} \
             writes, {} syncs, {:.2} writes per sync, written: {:.2} GB, {:.2} MB/s\n{label} \
             stall: {}, {:.1} percent\n",
            human_number(self.writes),
            human_number(self.keys),
            self.user_bytes as f64 / MB / seconds,
            human_number(self.writes),
            human_number(self.syncs),
            self.writes as f64 / (self.syncs.max(1)) as f64,
            self.wal_bytes as f64 / GB,
            self.wal_bytes as f64 / MB / seconds,
            hours_minutes_seconds(self.stall_time),
            100.0 * self.stall_time.as_secs_f64() / seconds,
        );
    }
}

impl CompactionCounters {
    fn combine(
        self,
        other: CompactionCounters,
        combine_counts: fn(u64, u64) -> u64,
        combine_times: fn(Duration, Duration) -> Duration,
    ) -> CompactionCounters {
        CompactionCounters {
            read_bytes_upper: combine_counts(self.read_bytes_upper, other.read_bytes_upper),
            read_bytes_lower: combine_counts(self.read_bytes_lower, other.read_bytes_lower),
            write_bytes: combine_counts(self.write_bytes, other.write_bytes),
            moved_bytes: combine_counts(self.moved_bytes, other.moved_bytes),
            time: combine_times(self.time, other.time),
            cpu_time: combine_times(self.cpu_time, other.cpu_time),
            compactions: combine_counts(self.compactions, other.compactions),
            keys_in: combine_counts(self.keys_in, other.keys_in),
            keys_dropped: combine_counts(self.keys_dropped, other.keys_dropped),
        }
    }

    fn plus(self, other: CompactionCounters) -> CompactionCounters {
        self.combine(other, u64::saturating_add, Duration::saturating_add)
    }

    fn minus(self, other: CompactionCounters) -> CompactionCounters {
        self.combine(other, u64::saturating_sub, Duration::saturating_sub)
    }
}

fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

fn write_blob_line(text: &mut String, stats: &Stats) {
    let sum = |field: fn(&KeyspaceStats) -> u64| stats.keyspaces.iter().map(field).sum::<u64>();
    let (bytes, garbage) = (sum(|it| it.blob_file_bytes), sum(|it| it.blob_garbage_bytes));
    let _ = write!(
        text,
        "\nBlob file count: {}, total size: {:.1} GB, garbage size: {:.1} GB, space amp: {:.1}\n\n",
        sum(|it| it.blob_files),
        bytes as f64 / GB,
        garbage as f64 / GB,
        ratio(bytes, bytes.saturating_sub(garbage)),
    );
}

fn write_level_header(text: &mut String, keyspace: &str, group: &str) {
    let columns = format!(
        "{group}    Files   Size     Score Read(GB)  Rn(GB) Rnp1(GB) Write(GB) Wnew(GB) Moved(GB) \
         W-Amp Rd(MB/s) Wr(MB/s) Comp(sec) CompMergeCPU(sec) Comp(cnt) Avg(sec) KeyIn KeyDrop \
         Rblob(GB) Wblob(GB)"
    );
    let dashes = "-".repeat(columns.len() + 1);
    let _ = write!(text, "\n** Compaction Stats [{keyspace}] **\n{columns}\n{dashes}\n");
}

fn write_level_line(
    text: &mut String,
    name: &str,
    files: u64,
    bytes: u64,
    score: f64,
    write_amplification: f64,
    counters: CompactionCounters,
) {
    let gb = |bytes: u64| bytes as f64 / GB;
    let read_bytes = counters.read_bytes_upper + counters.read_bytes_lower;
    let seconds = counters.time.as_secs_f64();
    let rate = |bytes: u64| bytes as f64 / MB / (seconds + 1e-6);
    let net_write_gb = gb(counters.write_bytes) - gb(counters.read_bytes_lower);
    let average_seconds =
        if counters.compactions == 0 { 0.0 } else { seconds / counters.compactions as f64 };
    let _ = writeln!(
        text,
        "{name:>4} {files:6}/{:<3} {:>8} {score:5.1} {:8.1} {:7.1} {:8.1} {:9.1} \
         {net_write_gb:8.1} {:9.1} {write_amplification:5.1} {:8.1} {:8.1} {seconds:9.2} {:17.2} \
         {:9} {average_seconds:8.3} {:>7} {:>6} {:9.1} {:9.1}",
        0,
        human_bytes(bytes),
        gb(read_bytes),
        gb(counters.read_bytes_upper),
        gb(counters.read_bytes_lower),
        gb(counters.write_bytes),
        gb(counters.moved_bytes),
        rate(read_bytes),
        rate(counters.write_bytes),
        counters.cpu_time.as_secs_f64(),
        counters.compactions,
        human_number(counters.keys_in),
        human_number(counters.keys_dropped),
        0.0,
        0.0,
    );
}

/// Returns the output of `levelstats`.
pub(crate) fn level_text(stats: &Stats) -> String {
    let mut text = String::from("Level Files Size(MB)\n--------------------\n");
    for level in stats.keyspaces.first().map_or(&[][..], |keyspace| &keyspace.levels) {
        let mb = level.bytes as f64 / MB;
        let _ = writeln!(text, "{:3} {:8} {mb:8.0}", level.level, level.files);
    }
    text
}

/// Returns the output of `memstats`. It uses RocksDB's property names where they apply, and adds
/// Treering's total memory usage and limit.
pub(crate) fn memory_text(stats: &Stats) -> String {
    format!(
        "rocksdb.cur-size-all-mem-tables: {0}\n\
         rocksdb.size-all-mem-tables: {0}\n\
         rocksdb.block-cache-usage: {1}\n\
         rocksdb.estimate-table-readers-mem: {2}\n\
         rocksdb.num-snapshots: {3}\n\
         treering.memory-used: {4}\n\
         treering.memory-limit: {5}",
        stats.memtable_bytes,
        stats.block_cache_bytes,
        stats.table_metadata_bytes,
        stats.snapshot_count,
        stats.memory_used,
        stats.memory_limit,
    )
}

/// Returns the output of `--statistics`.
pub(crate) fn counters_text(stats: &Stats) -> String {
    let counters = [
        ("rocksdb.block.cache.hit", stats.block_cache_hits),
        ("rocksdb.block.cache.miss", stats.block_cache_misses),
        ("rocksdb.bytes.written", stats.user_bytes_written),
        ("rocksdb.wal.bytes", stats.wal_bytes),
        ("rocksdb.wal.synced", stats.wal_syncs),
        ("rocksdb.flush.write.bytes", stats.flush_bytes),
        ("rocksdb.compact.read.bytes", stats.compaction_read_bytes),
        ("rocksdb.compact.write.bytes", stats.compaction_write_bytes),
        ("rocksdb.stall.micros", stats.stall_time.as_micros() as u64),
        ("treering.flushes", stats.flush_count),
        ("treering.compactions", stats.compaction_count),
    ];
    let mut text = String::from("STATISTICS:\n");
    for (name, count) in counters {
        let _ = writeln!(text, "{name} COUNT : {count}");
    }
    text
}

fn human_number(number: u64) -> String {
    match number {
        0..10_000 => number.to_string(),
        10_000..10_000_000 => format!("{}K", number / 1000),
        10_000_000..10_000_000_000 => format!("{}M", number / 1_000_000),
        _ => format!("{}G", number / 1_000_000_000),
    }
}

fn human_bytes(bytes: u64) -> String {
    let mut size = bytes as f64 / 1024.0;
    let mut unit = "KB";
    for larger in ["MB", "GB", "TB"] {
        if size < 1024.0 {
            break;
        }
        size /= 1024.0;
        unit = larger;
    }
    format!("{size:.2} {unit}")
}

fn hours_minutes_seconds(time: Duration) -> String {
    let seconds = time.as_secs();
    let fractional_seconds = (seconds % 60) as f64 + f64::from(time.subsec_micros()) / 1e6;
    format!("{:02}:{:02}:{fractional_seconds:05.3} H:M:S", seconds / 3600, seconds / 60 % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_table_matches_rocksdb_columns() {
        let mut text = String::new();
        write_level_line(&mut text, "Sum", 0, 0, 0.0, 0.0, CompactionCounters::default());
        assert_eq!(
            text,
            " Sum      0/0    0.00 KB   0.0      0.0     0.0      0.0       0.0      0.0       \
             0.0   0.0      0.0      0.0      0.00              0.00         0    0.000       \
             0      0       0.0       0.0\n"
        );
        let mut text = String::new();
        write_level_header(&mut text, "default", "Level");
        let dashes = text.lines().last().map(str::len);
        assert_eq!(dashes, Some(192));
    }

    #[test]
    fn output_has_lines_parsed_by_benchmark_sh() {
        let stats = Stats {
            uptime: Duration::from_millis(2500),
            stall_time: Duration::from_millis(500),
            stall_count: 7,
            flush_bytes: 1 << 30,
            keys_written: 84_000,
            keyspaces: vec![KeyspaceStats {
                blob_files: 3,
                blob_file_bytes: 3 << 30,
                blob_garbage_bytes: 1 << 30,
                ..KeyspaceStats::default()
            }],
            ..Stats::default()
        };
        let mut formatter = StatsFormatter::default();
        let text = formatter.format(&stats, 42_000);
        let line = |start: &str| text.lines().rfind(|line| line.starts_with(start)).unwrap();
        let field = |start: &str, i: usize| line(start).split_whitespace().nth(i - 1).unwrap();
        assert_eq!(field("Uptime(secs", 2), "2.5");
        assert_eq!(field("Cumulative stall", 5), "20.0");
        let stalls: u32 = [2, 6, 10, 14, 18, 20]
            .iter()
            .map(|i| field("Stalls(count):", *i).parse::<u32>().unwrap())
            .sum();
        assert_eq!(stalls, 7);
        assert_eq!(
            line("Cumulative writes"),
            "Cumulative writes: 42K writes, 84K keys, ingest: 0.00 GB, 0.00 MB/s"
        );
        assert_eq!(field("Cumulative compaction", 3), "0.00");
        assert_eq!(field("Flush(GB):", 3), "1.000,");
        assert_eq!(field(" Sum", 15), "0.00");
        assert_eq!(
            line("Blob file count:"),
            "Blob file count: 3, total size: 3.0 GB, garbage size: 1.0 GB, space amp: 1.5"
        );
        assert_eq!(hours_minutes_seconds(Duration::from_millis(3_723_045)), "01:02:3.045 H:M:S");
        let second_report = formatter.format(&stats, 42_000);
        assert!(
            second_report.contains("Interval writes: 0 writes, 0 keys, ingest: 0.00 MB, 0.00 MB/s")
        );
    }

    #[test]
    fn human_readable_units_match_rocksdb() {
        assert_eq!([human_number(9999), human_number(10_000)], ["9999", "10K"]);
        assert_eq!(human_number(12_345_678), "12M");
        assert_eq!([human_bytes(0), human_bytes(3 << 20)], ["0.00 KB", "3.00 MB"]);
    }
}
