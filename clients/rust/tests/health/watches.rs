//! Watches on a shared stream, and on nodes that lack it.

use crate::TIMEOUT;
use crate::scripted::{serve, start, unimplemented};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use treering_client::proto::watches_response::{Event, event};
use treering_client::proto::{self, WatchRequest, WatchResponse, WatchesRequest, WatchesResponse};
use treering_client::{Change, Changes, Error, ErrorReason, Value, Watch};

fn changed(version: u64, bytes: usize) -> WatchResponse {
    let value = Some(Value { value: vec![7; bytes].into(), ..Value::default() });
    WatchResponse { changes: vec![Change { value, version, ..Change::default() }], version }
}

fn respond(
    id: u64,
    events: impl IntoIterator<Item = event::Event>,
) -> (Duration, Vec<WatchesResponse>) {
    let response = |event| WatchesResponse { events: vec![Event { id, event: Some(event) }] };
    (Duration::ZERO, events.into_iter().map(response).collect())
}

async fn assert_receives_up_to(watch: &mut Changes, last_version: u64) {
    for version in 1..=last_version {
        assert_eq!(watch.next_changes().await.unwrap()[0].version, version);
    }
}

#[tokio::test]
async fn slow_consumer_pauses_only_its_own_watch_and_misses_nothing() {
    static STREAM_COUNT: AtomicUsize = AtomicUsize::new(0);
    static CANCEL_COUNT: AtomicUsize = AtomicUsize::new(0);
    let client = start(Arc::default(), TIMEOUT, |_, request| {
        if !request.uri().path().ends_with("/Watches") {
            return unimplemented();
        }
        STREAM_COUNT.fetch_add(1, SeqCst);
        serve(request, |WatchesRequest { id, watch }| {
            CANCEL_COUNT.fetch_add(watch.is_none().into(), SeqCst);
            let Some(watch) = watch else { return respond(id, []) };
            let bytes = if watch.key == "slow" { 256 << 10 } else { 1 };
            let versions = watch.after_version() + 1..=16;
            respond(id, versions.map(|it| event::Event::Changed(changed(it, bytes))))
        })
    });
    let trees = client.await.keyspace("other");
    let mut slow = trees.watch(Watch::key("slow").after(0)).await.unwrap();
    let mut fast = trees.watch(Watch::key("fast").after(0)).await.unwrap();
    assert_receives_up_to(&mut fast, 16).await;
    assert_receives_up_to(&mut slow, 16).await;
    assert_eq!([STREAM_COUNT.load(SeqCst), CANCEL_COUNT.load(SeqCst)], [1, 1]);
}

#[tokio::test]
async fn watch_resumes_after_temporary_errors_and_reports_a_gap() {
    let client = start(Arc::default(), TIMEOUT, |_, request| {
        serve(request, |WatchesRequest { id, watch }| {
            let reason = ErrorReason::Unavailable.into();
            let error = proto::Error { code: 14, reason, retry_after_ms: 1, ..<_>::default() };
            match watch.map(|it| it.after_version()) {
                Some(4) => respond(id, [event::Event::OldestVersion(9)]),
                Some(after) => respond(
                    id,
                    [event::Event::Changed(changed(after + 1, 1)), event::Event::Error(error)],
                ),
                None => respond(id, []),
            }
        })
    });
    let mut watch = client.await.keyspace("other").watch(Watch::key("oak").after(0)).await.unwrap();
    assert_receives_up_to(&mut watch, 4).await;
    for _ in 0..2 {
        assert!(matches!(watch.next_changes().await, Err(Error::WatchGap { oldest_version: 9 })));
    }
}

#[tokio::test]
async fn old_nodes_get_a_call_for_each_watch() {
    static REFUSED_COUNT: AtomicUsize = AtomicUsize::new(0);
    let client = start(Arc::default(), TIMEOUT, |_, request| {
        REFUSED_COUNT.fetch_add(request.uri().path().ends_with("/Watches").into(), SeqCst);
        let respond = |it: WatchRequest| (Duration::ZERO, vec![changed(it.after_version() + 1, 1)]);
        if request.uri().path().ends_with("/Watch") {
            serve(request, respond)
        } else {
            unimplemented()
        }
    });
    let mut watch = client.await.keyspace("other").watch(Watch::key("oak").after(0)).await.unwrap();
    assert_receives_up_to(&mut watch, 10).await;
    assert!((1..=3).contains(&REFUSED_COUNT.load(SeqCst)));
}
