//! The Rust client on a real node: transactions across partitions, TTLs, locks, and many calls.

use super::{KEYSPACE, connect, describe, receive, start_node};
use futures_util::future::join_all;
use std::time::Duration;
use treering_client::{
    Client, Error, ErrorReason, Expected, Keyspace, Level, Mutation, Transaction, Watch,
};

const HOUR: Duration = Duration::from_secs(3600);

async fn expiry_ms(keyspace: &Keyspace) -> u64 {
    keyspace.get("session").await.unwrap().values()[0].expires_ms
}

#[tokio::test]
async fn concurrent_sales_across_keyspaces_never_oversell() {
    let node = start_node(&[]);
    node.cli_ok(&["keyspace", "create", "orders", "--engine", "raft", "--tablets", "2"]);
    let client = connect(&node).await;
    let (stock, orders) = (client.keyspace(KEYSPACE), client.keyspace("orders"));
    stock.put("oak", "31").await.unwrap();
    let sales = join_all((0..20).map(|buyer| {
        let sale = Transaction::new("oak").require("", Expected::AtLeast(3)).increment("", -3);
        let sale = sale.partition_in(&orders, format!("buyer{buyer}")).put("oak", "3");
        stock.transact(sale.partition("sold").increment("", 3))
    }));
    for sale in sales.await {
        assert!(matches!(sale, Ok(_) | Err(Error::ConditionFailed { index: 0, .. })), "{sale:?}");
    }
    assert_eq!(orders.scan("", "", 0).await.unwrap().len(), 10);
    let audit = Transaction::new("oak").get("").partition("sold").get("");
    let read = stock.transact(audit.clone().require("", Expected::AtMost(30))).await.unwrap();
    assert_eq!([read.counter(0), read.counter(1)], [Some(1), Some(30)]);
    let failed = stock.transact(audit.require("", Expected::AtMost(29))).await;
    assert!(matches!(failed, Err(Error::ConditionFailed { .. })));
}

#[tokio::test]
async fn values_and_ttls_change_independently() {
    let node = start_node(&[]);
    let client = connect(&node).await;
    let (ledger, quorum) = (client.keyspace(KEYSPACE), client.keyspace("default"));
    assert!(!ledger.touch("session", HOUR).await.unwrap());
    ledger.transact(Transaction::new("session").put_keeping_ttl("", "1", HOUR)).await.unwrap();
    let first_ms = expiry_ms(&ledger).await;
    ledger.transact(Transaction::new("session").put_keeping_ttl("", "2", None)).await.unwrap();
    assert!(first_ms > 0 && expiry_ms(&ledger).await == first_ms);
    assert!(ledger.touch("session", 2 * HOUR).await.unwrap());
    assert!(expiry_ms(&ledger).await > first_ms);
    assert!(ledger.touch("session", None).await.unwrap());
    assert_eq!(expiry_ms(&ledger).await, 0);
    assert_eq!(ledger.get("session").await.unwrap().value(), Some(&b"2"[..]));

    let put = Mutation { value: Some("1".into()), ttl_ms: 3_600_000, ..Mutation::default() };
    quorum.write("session", vec![put]).await.unwrap();
    let read = quorum.get("session").await.unwrap();
    quorum.replace_keeping_ttl("session", &read, "2").await.unwrap();
    assert_eq!(quorum.get("session").await.unwrap().value(), Some(&b"2"[..]));
    assert_eq!(expiry_ms(&quorum).await, read.values()[0].expires_ms);
}

#[tokio::test]
async fn lock_excludes_renews_and_fences() {
    let node = start_node(&[]);
    let jobs = connect(&node).await.keyspace(KEYSPACE);
    let invalid = jobs.try_lock("cron", Duration::ZERO).await;
    assert!(matches!(invalid, Err(Error::Refused { reason: ErrorReason::Invalid, .. })));

    // The first holder has died, and its entry expires.
    let dead = Transaction::new("cron").put_with_ttl("", "dead", Duration::from_millis(300));
    jobs.transact(dead).await.unwrap();
    let turns = join_all((0..4).map(async |worker| {
        let lock = jobs.lock("cron", HOUR).await.unwrap();
        assert!(jobs.try_lock("cron", HOUR).await.unwrap().is_none());
        let turn = jobs.transact(Transaction::new("turns").require_lock(&lock).increment("", 1));
        let turn = (turn.await.unwrap().counter(0), lock.token());
        // The others release by dropping.
        if worker % 2 == 0 {
            assert!(lock.release().await.unwrap());
        }
        turn
    }));
    let mut turns = turns.await;
    turns.sort_unstable();
    assert!(turns.is_sorted_by(|earlier, later| earlier.1 < later.1), "{turns:?}");

    let lock = jobs.lock("cron", Duration::from_secs(4)).await.unwrap();
    let mut watch = jobs.watch(Watch::key("cron").after(lock.token())).await.unwrap();
    assert!(receive(&mut watch, 1).await[0].value.is_some() && !lock.is_lost());
    let guarded = Transaction::new("report").require_lock(&lock).put("", "done");
    jobs.transact(guarded.clone()).await.unwrap();
    jobs.delete("cron").await.unwrap();
    let successor = jobs.try_lock("cron", HOUR).await.unwrap().unwrap();
    assert!(matches!(jobs.transact(guarded).await, Err(Error::ConditionFailed { .. })));
    lock.lost().await;
    assert!(!lock.release().await.unwrap());
    assert!(successor.release().await.unwrap());

    let lock = jobs.at(Level::All).sloppy(true).lock("cron", 365 * 24 * HOUR).await.unwrap();
    assert!(lock.release().await.unwrap());
}

#[tokio::test]
#[ignore = "ci"]
async fn thousands_of_watches_and_increments_share_one_client() {
    let node = start_node(&["--memory", "1GiB"]);
    let ledger = connect(&node).await.keyspace(KEYSPACE);
    let counts = join_all((0..10_000).map(|_| ledger.increment("hits", 1))).await;
    assert_eq!(counts.into_iter().map(Result::unwrap).max(), Some(10_000));

    // A connection carries at most 1,024 calls.
    let watches = join_all((0..3000).map(|_| ledger.watch(Watch::key("oak")))).await;
    ledger.put("oak", "600").await.unwrap();
    for watch in watches {
        assert_eq!(describe(&receive(&mut watch.unwrap(), 1).await), ["=600"]);
    }
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "requires a machine that is not overloaded"]
    async fn gathered_increments_meet_the_default_timeout() {
        let node = start_node(&[]);
        connect(&node).await.keyspace(KEYSPACE).put("hits", "0").await.unwrap();
        let ledger = Client::connect([&node.client_address]).await.unwrap().keyspace(KEYSPACE);
        let counts = join_all((0..10_000).map(|_| ledger.increment("hits", 1))).await;
        assert_eq!(counts.into_iter().map(Result::unwrap).max(), Some(10_000));
    }
}
