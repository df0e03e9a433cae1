//! The server's log: filtering, formatting and the escaping of user text.

use crate::base::text::{escape_json, escape_message};
use crate::settings::{Settings, log_filter};
use std::fmt::Debug;
use std::io::{self, IsTerminal, Write};
use tracing::field::Field;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::{FilterExt, LevelFilter, Targets, filter_fn};
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use treering_dataplane::base::error::Result;

/// These crates can log the responses of a target, which may quote credentials. They are off unless
/// the filter names them.
const QUIET_CRATES: [&str; 2] = ["object_store", "reqwest"];

/// Sends the log of this process to standard error.
pub(super) fn init(settings: &Settings) -> Result<()> {
    let filter = log_filter::parse(&settings.log)?;
    subscriber(filter, settings.log_json, io::stderr().is_terminal(), io::stderr).init();
    Ok(())
}

fn subscriber<W: Write + 'static>(
    filter: Targets,
    is_json: bool,
    has_colors: bool,
    writer: impl Fn() -> W + Send + Sync + 'static,
) -> impl Subscriber + Send + Sync {
    // Reporting a failed write on standard error would fail too, and panic.
    let layer = tracing_subscriber::fmt::layer().log_internal_errors(false).with_ansi(has_colors);
    let layer = match is_json {
        true => layer.json().with_writer(move || JsonWriter(writer())).boxed(),
        false => {
            let fields = debug_fn(write_field).delimited(" ");
            layer.with_target(false).fmt_fields(fields).with_writer(writer).boxed()
        }
    };
    let quiet = Targets::new().with_targets(QUIET_CRATES.map(|name| (name, LevelFilter::OFF)));
    let default = filter.default_level().unwrap_or(LevelFilter::OFF);
    let filter = quiet.with_default(default).with_targets(filter);
    let debug_filter = filter.clone();
    let demotion = filter_fn(move |event| {
        !is_routine_raft_failure(event) || debug_filter.would_enable(event.target(), &Level::DEBUG)
    });
    tracing_subscriber::registry().with(layer.with_filter(filter.and(demotion)))
}

/// Returns true for openraft errors that are logged only at the debug level.
///
/// openraft logs every failed RPC as an error, many times a second while a node is down or slow.
/// Failed membership changes are returned to the caller. Storage errors use other modules or
/// fields, and are always logged.
fn is_routine_raft_failure(event: &Metadata<'_>) -> bool {
    let has_field = |name: &str| event.fields().field(name).is_some();
    event.is_event()
        && *event.level() == Level::ERROR
        && match event.target() {
            "openraft::replication" => has_field("err"),
            "openraft::core::raft_core" => has_field("target"),
            "openraft::raft::impl_raft_blocking_write" => true,
            _ => false,
        }
}

/// Writes a field of an event or span so that it cannot break the line or control a terminal.
fn write_field(out: &mut Writer<'_>, field: &Field, value: &dyn Debug) -> std::fmt::Result {
    let value = escape_message(&format!("{value:?}"));
    match field.name() {
        "message" => out.write_str(&value),
        name => write!(out, "{name}={value}"),
    }
}

/// Applies [`escape_json`] to the log. The formatter passes one whole line per call.
struct JsonWriter<W>(W);

impl<W: Write> Write for JsonWriter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let escaped = escape_json(String::from_utf8_lossy(line).trim_end_matches('\n'));
        self.0.write_all((escaped + "\n").as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::text::is_unprintable;
    use std::io::{Read, Seek};

    const HOSTILE: &str = "a\nERROR forged\x1b[2J\u{9b}\u{202e}";

    #[test]
    fn s3_library_logs_only_if_the_filter_names_it() {
        let log = || tracing::warn!(target: "object_store::client::retry", "response");
        assert_eq!(capture("trace", false, log), "");
        assert!(capture("info,object_store=info", false, log).contains("response"));
    }

    fn capture(filter: &str, is_json: bool, log: impl FnOnce()) -> String {
        let mut file = tempfile::tempfile().unwrap();
        let shared = file.try_clone().unwrap();
        let writer = move || shared.try_clone().unwrap();
        let subscriber = subscriber(filter.parse().unwrap(), is_json, false, writer);
        tracing::subscriber::with_default(subscriber, log);
        let mut text = String::new();
        file.rewind().unwrap();
        file.read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn user_text_cannot_forge_a_line() {
        let log = || {
            let _span = tracing::info_span!("flush", keyspace = %HOSTILE).entered();
            tracing::info!(name = %HOSTILE, quoted = HOSTILE, "created {HOSTILE}");
        };
        let [text, json] = [false, true].map(|is_json| capture("info", is_json, log));
        for line in [&text, &json] {
            assert!(!line.strip_suffix('\n').unwrap().contains(is_unprintable), "{line:?}");
        }
        assert!(text.contains(r"created a\nERROR forged\x1b[2J"), "{text}");
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(json["fields"]["name"], HOSTILE);
    }

    #[test]
    fn raft_rpc_errors_are_demoted_and_storage_errors_are_not() {
        let log = || {
            tracing::error!(target: "openraft::replication", err = "refused", "RPCError");
            tracing::error!(target: "openraft::replication", error = "disk", "replication");
            tracing::error!(target: "openraft::core::raft_core", error = "disk", "quit");
        };
        let default = capture("info,openraft=error", false, log);
        assert!(!default.contains("RPCError"), "{default}");
        assert_eq!(default.matches("disk").count(), 2, "{default}");
        assert!(capture("info,openraft=debug", false, log).contains("RPCError"));
    }
}
