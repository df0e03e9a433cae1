//! Compares the ranges, order and pages of queries, and the segments of scans, with a model.

use super::fixture::Fixture;
use super::requests::{sorted, table};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use treering_random::Random;

/// The table and each index, with its hash and range attributes.
const SOURCES: [(Option<&str>, &str, &str); 3] =
    [(None, "h", "r"), (Some("local"), "h", "a"), (Some("global"), "b", "a")];

/// Whether a key satisfies a condition, given the operands `:x` and `:y`.
type Holds = fn(&[u8], &[u8], &[u8]) -> bool;

/// The last one does not apply to numbers.
pub(super) const CONDITIONS: [(&str, Holds); 8] = [
    ("", |_, _, _| true),
    ("AND # = :x", |key, x, _| key == x),
    ("AND # < :y", |key, _, y| key < y),
    ("AND # <= :y", |key, _, y| key <= y),
    ("AND # > :x", |key, x, _| key > x),
    ("AND # >= :x", |key, x, _| key >= x),
    ("AND # BETWEEN :x AND :y", |key, x, y| x <= key && key <= y),
    ("AND begins_with(#, :x)", |key, x, _| key.starts_with(x)),
];

/// Draws a value, with bytes that sort as it must. Values are often prefixes of each other.
pub(super) fn draw_value(kind: &str, random: &mut Random) -> (Vec<u8>, Value) {
    let length = 1 + random.below(3);
    match kind {
        "B" => {
            let bytes = Vec::from_iter((0..length).map(|_| *random.pick(&[0, 0, 1, 2, 255, 255])));
            (bytes.clone(), json!({"B": BASE64_STANDARD.encode(bytes)}))
        }
        "S" => {
            // UTF-16 would reverse the order of the last two.
            let letters = ['\0', '\0', '\u{1}', '"', '\u{ffff}', '\u{10ffff}'];
            let text = String::from_iter((0..length).map(|_| *random.pick(&letters)));
            (text.clone().into(), json!({"S": text}))
        }
        _ => {
            let zeros = |count| "0".repeat(count);
            let (tiny, precise) = (format!("0.{}1", zeros(129)), format!("1.{}1", zeros(36)));
            let huge = "9".repeat(38) + &zeros(88);
            let ascending =
                format!("0 {tiny} 0.01 0.1 0.99 1 {precise} 1.01 1.1 2 9 10 99 100 101 256 {huge}");
            let ascending = Vec::from_iter(ascending.split(' '));
            let rank = random.below(ascending.len() as u64) as u8;
            match (ascending[usize::from(rank)], rank > 0 && random.one_in(2)) {
                (text, true) => (vec![128 - rank], json!({"N": format!("-{text}")})),
                (text, false) => (vec![128 + rank], json!({"N": text})),
            }
        }
    }
}

struct Model {
    fixture: Fixture,
    random: Random,
    values: Vec<(Vec<u8>, Value)>,
    items: Vec<Value>,
}

impl Model {
    /// Fills a table. Most items have one of the first 2 values as their hash keys.
    async fn new(kind: &str, mut random: Random) -> Model {
        let (fixture, mut items) = (Fixture::new(), BTreeMap::new());
        let bucket_count = *random.pick(&[1, 4, 32, 256]);
        fixture.call("CreateTable", table("ranges", kind, bucket_count)).await.unwrap();
        let values = Vec::from_iter((0..30).map(|_| draw_value(kind, &mut random)));
        for _ in 0..70 {
            let hashes = if random.one_in(3) { &values[..] } else { &values[..2] };
            let mut item = json!({"h": random.pick(hashes).1, "r": random.pick(&values).1});
            let key = item.to_string();
            for (name, choices) in [("a", &values[..]), ("b", hashes)] {
                if !random.one_in(8) {
                    item[name] = random.pick(choices).1.clone();
                }
            }
            fixture.call("PutItem", json!({"TableName": "ranges", "Item": item})).await.unwrap();
            items.insert(key, item);
        }
        Model { fixture, random, values, items: items.into_values().collect() }
    }

    fn draw_input(&mut self, index: Option<&str>) -> Value {
        let limit = self.random.pick(&[Some(1), Some(3), Some(7), None]);
        json!({"TableName": "ranges", "IndexName": index, "Limit": limit})
    }

    /// Returns the number of items that the query has found.
    async fn check_query(&mut self, (condition, holds): (&str, Holds)) -> usize {
        let (index, hash, range) = *self.random.pick(&SOURCES);
        let (mut input, is_forward) = (self.draw_input(index), self.random.one_in(2));
        let partition = &self.random.pick(&self.values[..2]).1;
        let mut operands = [(); 2].map(|()| self.random.pick(&self.values));
        operands.sort_by_key(|it| &it.0);
        let [x, y] = operands;
        let expression = format!("{hash} = :h {}", condition.replace('#', range));
        for (name, value) in [(":h", partition), (":x", &x.1), (":y", &y.1)] {
            if expression.contains(name) {
                input["ExpressionAttributeValues"][name] = value.clone();
            }
        }
        input["KeyConditionExpression"] = json!(expression);
        input["ScanIndexForward"] = json!(is_forward);
        let mut found = self.fixture.read_all("Query", input.clone()).await.unwrap();
        let key = |item: &Value| self.values.iter().find(|it| it.1 == item[range]).map(|it| &it.0);
        let expected = self.items.iter().filter(|item| {
            item[hash] == *partition && key(item).is_some_and(|it| holds(it, &x.0, &y.0))
        });
        assert_eq!(sorted(&found), sorted(expected), "{input}");
        if !is_forward {
            found.reverse();
        }
        assert!(found.iter().map(key).is_sorted(), "{input} returns {found:?}");
        found.len()
    }

    /// The segments together return each item once, and none divides a partition.
    async fn check_scan(&mut self, (index, hash, range): (Option<&str>, &str, &str)) {
        let (mut input, total) = (self.draw_input(index), *self.random.pick(&[1, 2, 3, 7, 37]));
        let (mut found, mut partitions) = (Vec::new(), BTreeSet::new());
        for segment in 0..total {
            (input["Segment"], input["TotalSegments"]) = (json!(segment), json!(total));
            let items = self.fixture.read_all("Scan", input.clone()).await.unwrap();
            assert!(total < 7 || items.len() < self.items.len(), "{input} returns everything");
            for partition in items.chunk_by(|one, next| one[hash] == next[hash]) {
                assert!(partitions.insert(partition[0][hash].to_string()), "{input}");
            }
            found.extend(items);
        }
        let expected = self.items.iter().filter(|it| it.get(hash).and(it.get(range)).is_some());
        assert_eq!(sorted(&found), sorted(expected), "{input}");
    }
}

async fn check(seeds: std::ops::Range<u64>) {
    let mut found_counts = [0; CONDITIONS.len()];
    for seed in seeds {
        println!("seed {seed}");
        let kind = ["B", "S", "N"][seed as usize % 3];
        let mut model = Model::new(kind, Random::scrambled(seed)).await;
        for index in (0..CONDITIONS.len() - usize::from(kind == "N")).cycle().take(64) {
            found_counts[index] += model.check_query(CONDITIONS[index]).await;
        }
        for source in SOURCES {
            model.check_scan(source).await;
        }
    }
    assert!(found_counts.iter().all(|count| *count >= 10), "{found_counts:?}");
}

#[tokio::test(start_paused = true)]
async fn queries_and_scans_match_the_model() {
    check(0..4).await;
}

mod long {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn queries_and_scans_match_the_model_on_many_seeds() {
        check(4..100).await;
    }
}
