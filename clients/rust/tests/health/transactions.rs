//! The routing, sessions and retries of transactions.

use crate::TIMEOUT;
use crate::scripted::start_pipes;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use treering_client::proto::{TransactResponse, Verdict};
use treering_client::unstable::{tablet_of, token_of};
use treering_client::wire::{Operation, Outcome};
use treering_client::{Error, Expected, Level, Transaction};

pub(crate) fn verdict(verdict: Verdict) -> (Duration, Outcome) {
    let response = TransactResponse { verdict: verdict.into(), version: 77, ..<_>::default() };
    (Duration::ZERO, Outcome::Transacted(response))
}

fn key_in(tablet: usize) -> String {
    let mut keys = (0..100).map(|number| number.to_string());
    keys.find(|key| tablet_of(token_of(key.as_bytes()), 2) == tablet).unwrap()
}

fn transfer() -> Transaction {
    Transaction::new(key_in(0)).increment("", -1).partition(key_in(1)).increment("", 1)
}

#[tokio::test]
async fn transaction_goes_to_its_first_condition_and_updates_all_sessions() {
    let (client, log) =
        start_pipes(&Arc::default(), TIMEOUT, |_| verdict(Verdict::Committed)).await;
    let [bank, other] = ["bank", "other"].map(|it| client.keyspace(it).session().at(Level::One));
    bank.transact(transfer().partition_in(&other, "open").require("", Expected::Present))
        .await
        .unwrap();
    assert_eq!(log.lock()[0].0, 2);
    for (keyspace, key) in [(&bank, key_in(0)), (&bank, key_in(1)), (&other, "open".into())] {
        keyspace.transact(Transaction::new(key.clone()).get("")).await.unwrap();
        let read = log.lock().iter().find_map(|(_, operation)| match operation {
            Operation::Transact(read) if read.key == key => Some(read.min_version),
            _ => None,
        });
        assert_eq!(read, Some(77), "{key}");
    }
}

#[tokio::test]
async fn aborted_transaction_is_retried_with_new_ids_until_its_timeout() {
    let (client, log) =
        start_pipes(&Arc::default(), Duration::from_secs(4), |log| match log.len() {
            2 => verdict(Verdict::Unavailable),
            3 => verdict(Verdict::Committed),
            _ => verdict(Verdict::Conflict),
        })
        .await;
    let bank = client.keyspace("bank");
    bank.transact(transfer()).await.unwrap();
    assert!(matches!(bank.transact(transfer()).await, Err(Error::Conflict)));
    let log = log.lock();
    let ids = log.iter().filter_map(|(_, operation)| match operation {
        Operation::Transact(it) => it.options.filter(|it| it.age_ms == 0).map(|it| it.operation),
        _ => None,
    });
    assert_eq!(ids.collect::<HashSet<_>>().len(), log.len());
    assert!((5..45).contains(&log.len()), "{}", log.len());
}
