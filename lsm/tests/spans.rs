//! Tests the spans that the `tracing` feature emits.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod common;

use common::{open, tiny_options};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};
use treering_lsm::io::sim::SimDisk;

/// The names of all spans in creation order, and the number that were entered but not yet exited.
#[derive(Default)]
struct SpanLog {
    names: Mutex<Vec<&'static str>>,
    entered_count: AtomicU64,
}

static SPANS: SpanLog = SpanLog { names: Mutex::new(Vec::new()), entered_count: AtomicU64::new(0) };

struct RecordingSubscriber;

impl Subscriber for RecordingSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == "treering"
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut names = SPANS.names.lock().unwrap();
        names.push(span.metadata().name());
        Id::from_u64(names.len() as u64)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, _: &Event<'_>) {}

    fn enter(&self, _: &Id) {
        SPANS.entered_count.fetch_add(1, Ordering::Relaxed);
    }

    fn exit(&self, _: &Id) {
        SPANS.entered_count.fetch_sub(1, Ordering::Relaxed);
    }
}

#[test]
fn long_operations_emit_spans_and_exit_them() {
    tracing::subscriber::set_global_default(RecordingSubscriber).unwrap();
    let db = open(&SimDisk::new(1), &tiny_options()).unwrap();
    db.put(b"oak", b"1").unwrap();
    db.checkpoint("/copy").unwrap();
    db.put(b"oak", b"2").unwrap();
    db.compact().unwrap();
    db.close().unwrap();
    let names = SPANS.names.lock().unwrap().clone();
    let expected = ["open", "recovery", "checkpoint", "flush", "flush", "compaction", "close"];
    assert_eq!(names, expected);
    assert_eq!(SPANS.entered_count.load(Ordering::Relaxed), 0);
}
