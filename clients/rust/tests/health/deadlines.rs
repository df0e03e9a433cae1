//! How the client spends its timeout on slow links, backlogs and half-alive nodes.

use crate::TIMEOUT;
use crate::scripted::{Link, start, start_pipes};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::task::JoinSet;
use treering_client::proto::GetResponse;
use treering_client::wire::{Operation, Outcome};
use treering_client::{Error, Value, Watch};

/// This takes 2.6 s on [`slow_link`].
const VALUE_BYTES: usize = 520 << 10;

fn slow_link() -> Arc<Link> {
    Arc::new(Link { block_time: Duration::from_millis(20), ..Link::default() })
}

fn found(bytes: usize) -> (Duration, Outcome) {
    let values = vec![Value { value: vec![7; bytes].into(), ..Value::default() }];
    (Duration::ZERO, Outcome::Found(GetResponse { values, ..GetResponse::default() }))
}

fn written(delay_ms: u64) -> (Duration, Outcome) {
    (Duration::from_millis(delay_ms), Outcome::Written(<_>::default()))
}

#[test]
fn timeout_is_spent_on_attempts_that_progress() {
    run_together!(
        slow_download_has_the_link_to_itself,
        slow_upload_completes_on_its_first_node,
        slow_connections_and_responses_are_not_abandoned,
        backlog_that_advances_is_not_sent_again,
        served_reads_do_not_keep_a_write_on_a_half_alive_node,
        streaming_calls_do_not_spend_their_timeout_on_each_hung_node
    );
}

async fn slow_download_has_the_link_to_itself() {
    let link = slow_link();
    let (client, _) = start_pipes(&link, TIMEOUT, |_| found(VALUE_BYTES)).await;
    // The first read is hedged, and the second is over the budget for that.
    for _ in 0..2 {
        let entry = client.keyspace("default").get("oak").await.unwrap();
        assert_eq!(entry.value().unwrap().len(), VALUE_BYTES);
        let bytes = link.carried_bytes.swap(0, SeqCst);
        assert!(bytes < VALUE_BYTES * 3 / 2, "{bytes}");
    }
}

async fn slow_upload_completes_on_its_first_node() {
    let (client, log) = start_pipes(&slow_link(), TIMEOUT, |_| written(0)).await;
    client.keyspace("default").put("oak", vec![7; VALUE_BYTES * 3 / 4]).await.unwrap();
    assert_eq!(log.lock().len(), 1);
}

async fn slow_connections_and_responses_are_not_abandoned() {
    let link = Arc::new(Link { setup_time: Duration::from_millis(1100), ..Link::default() });
    let (client, log) = start_pipes(&link, TIMEOUT, |_| written(1100)).await;
    client.keyspace("default").put("oak", "600").await.unwrap();
    assert!(log.lock().len() <= 3, "a node has one attempt at a time");
}

async fn backlog_that_advances_is_not_sent_again() {
    let (client, log) =
        start_pipes(&Arc::default(), TIMEOUT, |log| written(log.len() as u64 * 6)).await;
    let puts = (0..500).map(|_| client.keyspace("default"));
    let puts: JoinSet<_> = puts.map(|it| async move { it.put("oak", "600").await }).collect();
    assert!(puts.join_all().await.iter().all(Result::is_ok));
    assert_eq!(log.lock().len(), 500);
}

async fn served_reads_do_not_keep_a_write_on_a_half_alive_node() {
    let (client, log) = start_pipes(&Arc::default(), TIMEOUT * 10, |log| match log.last() {
        Some((_, Operation::Get(_))) => found(10_000),
        Some((2, _)) => written(3_600_000),
        _ => written(0),
    })
    .await;
    let trees = client.keyspace("other");
    let reads = async {
        for _ in 0..500 {
            trees.get("oak").await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        biased;
        result = trees.put("oak", "600") => drop(result.unwrap()),
        () = reads => panic!("the write did not fail over"),
    }
    let options = Vec::from_iter(log.lock().iter().filter_map(|(_, operation)| match operation {
        Operation::Put(put) => put.options,
        _ => None,
    }));
    assert_eq!((options[0].operation, options[0].age_ms), (options[1].operation, 0));
    assert!(options[1].age_ms > 0);
}

async fn streaming_calls_do_not_spend_their_timeout_on_each_hung_node() {
    static CALL_COUNT: AtomicUsize = AtomicUsize::new(0);
    let client = start(Arc::default(), Duration::from_secs(2), |_, request| {
        CALL_COUNT.fetch_add(request.uri().path().contains(".Kv/").into(), SeqCst);
        Box::pin(std::future::pending())
    });
    let trees = client.await.keyspace("default");
    let results = tokio::join!(trees.scan("oak", "", 0), trees.watch(Watch::key("oak")));
    assert!(matches!(results, (Err(Error::Unreachable(_)), Err(Error::Unreachable(_)))));
    assert_eq!(CALL_COUNT.load(SeqCst), 2);
}
