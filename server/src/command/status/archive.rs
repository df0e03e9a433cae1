//! Renders the state of the archive as text and as JSON.

use serde_json::{Value, json};
use treering_archive::base::time::format_time;
use treering_cli::base::duration::{format_duration, format_exact};
use treering_cli::base::text::{align_columns, escape, escape_message};
use treering_client::proto::{ArchiveStatus, ArchivedKeyspace};
use treering_status::size::format_bytes;

/// A running archive is updated about every 15 s, even without writes.
const UPDATE_AGE_MS_MAX: u64 = 60_000;

fn age(status: &ArchiveStatus, time_ms: u64) -> String {
    format_duration(status.now_ms.saturating_sub(time_ms) / 1000)
}

/// Returns the line of `treering status`.
pub(super) fn summary(status: &ArchiveStatus) -> String {
    let mut parts = vec![if status.is_running { "running" } else { "stopped" }.to_owned()];
    if status.is_running {
        parts.push(format!("updated {} ago", age(status, status.committed_ms)));
        if status.keyspaces.is_empty() {
            parts.push("no window is listed yet".to_owned());
        } else if status.keyspaces.iter().any(|it| it.windows.is_empty()) {
            parts.push("some keyspaces are not restorable yet".to_owned());
        }
    }
    if status.backlog_bytes > 0 {
        parts.push(format!("{} to upload", format_bytes(status.backlog_bytes)));
    }
    if !status.problems.is_empty() {
        parts.push("NEEDS ATTENTION".to_owned());
    }
    format!("archive {}: {}\n", escape(&status.target), parts.join(", "))
}

/// Returns the lines with the state, the settings and the omitted keyspaces.
pub(crate) fn heading(status: &ArchiveStatus) -> String {
    if status.target.is_empty() {
        return "the cluster has no archive; start one with `treering archive start TARGET`\n"
            .to_owned();
    }
    let mut text = format!(
        "{}keeps {}, backs up quorum keyspaces every {}, uploads up to {}/s per node\n",
        summary(status),
        format_exact(status.keep_ms / 1000),
        format_exact(status.interval_ms / 1000),
        format_bytes(status.bandwidth_bytes)
    );
    let omitted = Vec::from_iter(status.omitted_keyspaces.iter().map(|it| escape(it).to_string()));
    if !omitted.is_empty() {
        text += &format!("not archived (neither raft nor quorum): {}\n", omitted.join(", "));
    }
    text
}

/// Like [`heading`] for an archive that was read directly. Its files do not record a stop.
pub(crate) fn stored_heading(status: &ArchiveStatus, is_encrypted: bool) -> String {
    let encryption = if is_encrypted { "encrypted" } else { "not encrypted" };
    let title = format!("archive {}: {encryption}", escape(&status.target));
    if status.committed_ms == 0 {
        return format!("{title}, no update is recorded\n");
    }
    let (keep, age) = (format_exact(status.keep_ms / 1000), age(status, status.committed_ms));
    let mut text = format!("{title}, keeps {keep}, updated {age} ago\n");
    if status.now_ms.saturating_sub(status.committed_ms) > UPDATE_AGE_MS_MAX {
        text += "NO LONGER WRITTEN: it was stopped, or its cluster is down or cannot write to it\n";
    }
    text
}

/// Returns a table with one row for each window, and the problems.
pub(crate) fn details(status: &ArchiveStatus) -> String {
    let mut keyspaces = Vec::from_iter(&status.keyspaces);
    keyspaces.sort_by_key(|&it| (&it.name, it.id));
    let mut table = vec![["KEYSPACE", "RESTORABLE FROM", "TO", "BASE", "STATE"].map(str::to_owned)];
    table.extend(keyspaces.iter().flat_map(|keyspace| rows(status, keyspace)));
    let table = if keyspaces.is_empty() { String::new() } else { align_columns(&table) };
    let problems = status.problems.iter().map(|it| format!("PROBLEM: {}\n", escape_message(it)));
    let warnings = status.warnings.iter().map(|it| format!("warning: {}\n", escape_message(it)));
    let paragraphs =
        [table, problems.chain(warnings).collect()].into_iter().filter(|it| !it.is_empty());
    paragraphs.flat_map(|paragraph| ["\n".to_owned(), paragraph]).collect()
}

fn rows(status: &ArchiveStatus, keyspace: &ArchivedKeyspace) -> Vec<[String; 5]> {
    let (name, none) = (|| escape(&keyspace.name).to_string(), || "-".to_owned());
    if keyspace.windows.is_empty() {
        return vec![[name(), none(), none(), none(), state(status, keyspace)]];
    }
    let rows = keyspace.windows.iter().enumerate().map(|(index, window)| {
        let (size, state) = match keyspace.windows.get(index + 1) {
            Some(next) => {
                let hole_s = next.first_ms.saturating_sub(window.last_ms).div_ceil(1000);
                (none(), format!("then a hole of {}", format_duration(hole_s)))
            }
            None => (format_bytes(keyspace.base_bytes), state(status, keyspace)),
        };
        [name(), format_time(window.first_ms), format_time(window.last_ms), size, state]
    });
    rows.collect()
}

fn state(status: &ArchiveStatus, keyspace: &ArchivedKeyspace) -> String {
    let age = age(status, keyspace.protected_ms);
    let state = match keyspace.is_continuous {
        _ if keyspace.is_dropped => return "dropped".to_owned(),
        _ if keyspace.windows.is_empty() => "not restorable yet".to_owned(),
        true => format!("{age} behind"),
        false => format!("last backup {age} ago"),
    };
    match keyspace.pending_percent {
        Some(percent) => format!("{state}, new base at {percent}%"),
        None => state,
    }
}

fn keyspace_json(keyspace: &ArchivedKeyspace) -> Value {
    let windows = keyspace.windows.iter();
    let windows = windows.map(|it| json!({"first_ms": it.first_ms, "last_ms": it.last_ms}));
    json!({
        "id": keyspace.id,
        "name": keyspace.name,
        "is_continuous": keyspace.is_continuous,
        "is_dropped": keyspace.is_dropped,
        "windows": windows.collect::<Value>(),
        "protected_ms": keyspace.protected_ms,
        "base_count": keyspace.base_count,
        "base_bytes": keyspace.base_bytes,
        "base_uploaded_bytes": keyspace.base_uploaded_bytes,
        "pending_percent": keyspace.pending_percent,
    })
}

/// Renders the output of `treering archive status --json`. A cluster does not report encryption.
pub(crate) fn json(status: &ArchiveStatus) -> Value {
    document(status, Some(status), None)
}

/// Like [`json()`] for an archive that was read directly. Values from the cluster are null.
pub(crate) fn stored_json(status: &ArchiveStatus, is_encrypted: bool) -> Value {
    document(status, None, Some(is_encrypted))
}

fn document(
    status: &ArchiveStatus,
    from_cluster: Option<&ArchiveStatus>,
    is_encrypted: Option<bool>,
) -> Value {
    json!({
        "is_running": from_cluster.map(|it| it.is_running),
        "target": status.target,
        "is_encrypted": is_encrypted,
        "keep_ms": status.keep_ms,
        "interval_ms": from_cluster.map(|it| it.interval_ms),
        "bandwidth_bytes": from_cluster.map(|it| it.bandwidth_bytes),
        "backlog_bytes": from_cluster.map(|it| it.backlog_bytes),
        "committed_ms": status.committed_ms,
        "problems": status.problems,
        "warnings": status.warnings,
        "omitted_keyspaces": status.omitted_keyspaces,
        "keyspaces": status.keyspaces.iter().map(keyspace_json).collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_archive::KeyspaceReport;
    use treering_client::proto::archived_keyspace::Window;

    fn keyspace(name: &str, windows: &[(u64, u64)]) -> ArchivedKeyspace {
        ArchivedKeyspace {
            name: name.to_owned(),
            windows: windows.iter().map(|it| Window { first_ms: it.0, last_ms: it.1 }).collect(),
            protected_ms: 50_000,
            base_bytes: 2048,
            ..ArchivedKeyspace::default()
        }
    }

    #[test]
    fn table_shows_exact_windows_and_every_state() {
        let bank = keyspace("bank", &[(1001, 9000), (20_000, 50_000)]);
        let keyspaces = vec![
            ArchivedKeyspace { is_dropped: true, ..keyspace("old", &[(0, 5000)]) },
            ArchivedKeyspace { is_continuous: true, ..bank },
            keyspace("carts", &[(0, 55_000)]),
            ArchivedKeyspace { pending_percent: Some(40), ..keyspace("new", &[]) },
        ];
        let problems = vec!["the bucket is full".to_owned()];
        let status = ArchiveStatus { keyspaces, problems, now_ms: 57_000, ..<_>::default() };
        let expected = "
KEYSPACE  RESTORABLE FROM           TO                    BASE     STATE
bank      1970-01-01T00:00:01.001Z  1970-01-01T00:00:09Z  -        then a hole of 11 s
bank      1970-01-01T00:00:20Z      1970-01-01T00:00:50Z  2.0 KiB  7 s behind
carts     1970-01-01T00:00:00Z      1970-01-01T00:00:55Z  2.0 KiB  last backup 7 s ago
new       -                         -                     -        not restorable yet, new base at \
40%
old       1970-01-01T00:00:00Z      1970-01-01T00:00:05Z  2.0 KiB  dropped

PROBLEM: the bucket is full
";
        assert_eq!(details(&status), expected);
    }

    #[test]
    fn heading_shows_the_settings_without_rounding() {
        let mut status =
            ArchiveStatus { keep_ms: 60 * 3_600_000, interval_ms: 150_000, ..<_>::default() };
        assert!(heading(&status).starts_with("the cluster has no archive"));
        status.target = "/a".to_owned();
        let expected = "archive /a: stopped\nkeeps 60h, backs up quorum keyspaces every 150s,";
        assert!(heading(&status).starts_with(expected), "{}", heading(&status));
    }

    #[test]
    fn stored_heading_shows_the_encryption_and_the_end_of_updates() {
        let status = ArchiveStatus {
            target: "/a".to_owned(),
            keep_ms: 5000,
            now_ms: 100_000,
            ..<_>::default()
        };
        assert_eq!(
            stored_heading(&status, false),
            "archive /a: not encrypted, no update is recorded\n"
        );
        let at =
            |committed_ms| stored_heading(&ArchiveStatus { committed_ms, ..status.clone() }, true);
        assert_eq!(at(93_000), "archive /a: encrypted, keeps 5s, updated 7 s ago\n");
        let warnings = [39_999, 40_000, 200_000].map(|it| at(it).contains("NO LONGER WRITTEN"));
        assert_eq!(warnings, [true, false, false]);
    }

    #[test]
    fn user_text_cannot_add_lines_or_control_the_terminal() {
        let text = "a\n\x1b[2J";
        let status = ArchiveStatus {
            target: text.to_owned(),
            problems: vec![text.to_owned()],
            warnings: vec![text.to_owned()],
            omitted_keyspaces: vec![text.to_owned()],
            keyspaces: vec![keyspace(text, &[(0, u64::MAX)])],
            ..ArchiveStatus::default()
        };
        let output = heading(&status) + &stored_heading(&status, true) + &details(&status);
        assert_eq!(output.matches(r"a\n\x1b[2J").count(), 6, "{output}");
    }

    #[test]
    fn json_of_a_keyspace_has_the_fields_of_its_report() {
        let document = keyspace_json(&keyspace("bank", &[(1, 2)]));
        let report: KeyspaceReport = serde_json::from_value(document.clone()).unwrap();
        assert_eq!(json!(report), document);
    }
}
