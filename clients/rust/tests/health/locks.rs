//! Locks whose renewals get no response, or whose expired entries are not deleted.

use crate::TIMEOUT;
use crate::scripted::{serve, start, start_pipes, unimplemented};
use crate::transactions::verdict;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, UNIX_EPOCH};
use treering_client::Value;
use treering_client::proto::watches_response::{Event, event};
use treering_client::proto::{
    StepResult, TransactResponse, Verdict, WatchesRequest, WatchesResponse,
};
use treering_client::wire::{Outcome, PipeRequest, PipeResponse};

#[tokio::test]
async fn lock_is_lost_while_its_renewal_hangs() {
    let (client, _) = start_pipes(&Arc::default(), TIMEOUT * 10, |log| {
        (TIMEOUT * 10 * u32::from(log.len() > 2), verdict(Verdict::Committed).1)
    })
    .await;
    // Spawning also checks that the futures of locks, watches and transactions are `Send`.
    let holder = tokio::spawn(async move {
        let lock = client.keyspace("jobs").lock("cron", Duration::from_secs(1)).await.unwrap();
        lock.lost().await;
        lock.is_lost()
    });
    assert!(tokio::time::timeout(TIMEOUT, holder).await.unwrap().unwrap());
}

fn held_until(expires_ms: u64) -> Outcome {
    let current = vec![StepResult { value: Some(Value { expires_ms, ..Value::default() }) }];
    let verdict = Verdict::ConditionFailed.into();
    Outcome::Transacted(TransactResponse { verdict, current, version: 7, ..<_>::default() })
}

/// Acquires a lock whose holder expires in 300 ms, on nodes whose watches report no deletion.
async fn take_over(ttl: Duration, nodes_ahead_ms: u64) {
    let now_ms = move || UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 + nodes_ahead_ms;
    let (expires_ms, rejection_count) = (now_ms() + 300, Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&rejection_count);
    let claim = move |PipeRequest { id, .. }| {
        let is_held = count.load(SeqCst) == 0 || now_ms() < expires_ms;
        count.fetch_add(is_held.into(), SeqCst);
        let outcome = if is_held { held_until(expires_ms) } else { verdict(Verdict::Committed).1 };
        (Duration::ZERO, vec![PipeResponse { id, outcome: Some(outcome) }])
    };
    let watch = |WatchesRequest { id, .. }| {
        let events = vec![Event { id, event: Some(event::Event::Changed(<_>::default())) }];
        (Duration::ZERO, vec![WatchesResponse { events }])
    };
    let client =
        start(Arc::default(), TIMEOUT * 10, move |_, request| match request.uri().path() {
            "/treering.v1.Kv/Pipe" => serve(request, claim.clone()),
            "/treering.v1.Kv/Watches" => serve(request, watch),
            _ => unimplemented(),
        });
    let jobs = client.await.keyspace("jobs");
    let lock = tokio::time::timeout(TIMEOUT, jobs.lock("cron", ttl)).await;
    assert_eq!(lock.expect("the waiter did not try again").unwrap().token(), 77);
    assert_eq!(rejection_count.load(SeqCst), 1, "the waiter must not poll");
}

#[tokio::test]
async fn waiter_tries_again_when_the_holder_expires() {
    take_over(TIMEOUT * 10, 0).await;
}

#[tokio::test]
async fn waiter_whose_clock_is_behind_tries_again_after_its_ttl() {
    take_over(Duration::from_millis(400), 3_600_000).await;
}
