//! Global indexes with multi-attribute keys: a comparison with a model, validation and limits.

use super::fixture::Fixture;
use super::ranges::{CONDITIONS, draw_value};
use super::requests::{attributes, list, multi_attribute_index, sorted, table};
use serde_json::{Value, json};
use std::time::Duration;
use treering_random::Random;

const NAMES: [&str; 8] = ["k0", "k1", "k2", "k3", "k4", "k5", "k6", "k7"];
/// The legacy form of each of [`CONDITIONS`].
const OPERATORS: [&str; 8] = ["", "EQ", "LT", "LE", "GT", "GE", "BETWEEN", "BEGINS_WITH"];

/// Defines the table `things` with the key (h, r). All attributes are strings.
fn definition(names: &[&str], indexes: Value) -> Value {
    let mut input = table("things", "S", 4);
    input["AttributeDefinitions"] = attributes(&[&["h", "r"], names].concat(), "S");
    (input["LocalSecondaryIndexes"], input["GlobalSecondaryIndexes"]) = (Value::Null, indexes);
    input
}

fn on_index(mut input: Value) -> Value {
    (input["TableName"], input["IndexName"]) = (json!("things"), json!("wide"));
    input
}

fn statement(clause: &str) -> Value {
    json!({"Statement": format!("SELECT * FROM things.wide WHERE {clause}")})
}

async fn put(fixture: &Fixture, item: &Value) {
    fixture.call("PutItem", json!({"TableName": "things", "Item": item})).await.unwrap();
}

async fn select_all(fixture: &Fixture, clause: &str, parameters: &[&Value]) -> Vec<Value> {
    let (mut input, mut items) = (statement(clause), Vec::new());
    (input["Parameters"], input["Limit"]) = (json!(parameters), json!(3));
    for _ in 0..100 {
        let mut page = fixture.call("ExecuteStatement", input.clone()).await.expect(clause);
        items.extend_from_slice(list(&page["Items"]));
        input["NextToken"] = page["NextToken"].take();
        if input["NextToken"].is_null() {
            return items;
        }
    }
    panic!("the pages never end: {input}");
}

async fn rejects(fixture: &Fixture, operation: &str, input: Value, expected: &str) {
    let error = fixture.call(operation, input).await.expect_err(expected);
    assert!(error.message.contains(expected), "{expected}: {error:?}");
}

/// A value, with bytes that sort as it must.
type Ranked = (Vec<u8>, Value);

/// One of [`CONDITIONS`], on the attribute at `position`.
struct Test {
    position: usize,
    operator: usize,
    x: Ranked,
    y: Ranked,
}

impl Test {
    fn holds(&self, key: &[Ranked]) -> bool {
        CONDITIONS[self.operator].1(&key[self.position].0, &self.x.0, &self.y.0)
    }

    fn text(&self, x: &str, y: &str) -> String {
        let pattern = CONDITIONS[self.operator].0.trim_start_matches("AND ");
        pattern.replace('#', NAMES[self.position]).replace(":x", x).replace(":y", y)
    }

    fn operands(&self) -> impl Iterator<Item = (&str, &Value)> {
        let operands = [(":x", &self.x.1), (":y", &self.y.1)];
        operands.into_iter().filter(|it| CONDITIONS[self.operator].0.contains(it.0))
    }
}

struct Model {
    fixture: Fixture,
    random: Random,
    hash_count: usize,
    count: usize,
    /// The key and the item of each index entry.
    entries: Vec<(Vec<Ranked>, Value)>,
}

impl Model {
    /// Adds the index to a table that has half of its items.
    async fn new(mut random: Random, hash_count: usize, count: usize) -> Model {
        let (fixture, mut entries) = (Fixture::new(), Vec::new());
        let kinds = Vec::from_iter((0..count).map(|_| *random.pick(&["B", "N", "S"])));
        let index = multi_attribute_index("wide", &NAMES[..hash_count], &NAMES[hash_count..count]);
        let types = NAMES.iter().zip(&kinds).map(|(name, it)| attributes(&[name], it)[0].take());
        let mut update = json!({"TableName": "things"});
        update["AttributeDefinitions"] = types.collect();
        update["GlobalSecondaryIndexUpdates"] = json!([{"Create": index}]);
        fixture.call("CreateTable", definition(&[], Value::Null)).await.unwrap();
        let mut key = Vec::from_iter(kinds.iter().map(|it| draw_value(it, &mut random)));
        for number in 0..60 {
            if number == 30 {
                fixture.call("UpdateTable", update.take()).await.unwrap();
            }
            let mut item = json!({"h": {"S": number.to_string()}, "r": {"S": "r"}});
            for (position, value) in key.iter_mut().enumerate() {
                let period = if position < hash_count { 15 * hash_count } else { count - position };
                if random.one_in(period as u64) {
                    *value = draw_value(kinds[position], &mut random);
                }
                item[NAMES[position]] = value.1.clone();
            }
            if random.one_in(8) {
                // The second put must remove the entry.
                put(&fixture, &item).await;
                item.as_object_mut().unwrap().remove(*random.pick(&NAMES[..count]));
            } else {
                entries.push((key.clone(), item.clone()));
            }
            put(&fixture, &item).await;
        }
        tokio::time::sleep(Duration::from_secs(60)).await;
        let found = fixture.call("DescribeTable", json!({"TableName": "things"})).await.unwrap();
        assert_eq!(found["Table"]["GlobalSecondaryIndexes"][0]["KeySchema"], index["KeySchema"]);
        Model { fixture, random, hash_count, count, entries }
    }

    /// Draws tests of the first `count` attributes, of which the first `equal_count` are `=`.
    fn draw_tests(&mut self, equal_count: usize, count: usize) -> Vec<Test> {
        let [one, other] = [(); 2].map(|()| &self.random.pick(&self.entries).0);
        Vec::from_iter((0..count).map(|position| {
            let (mut x, mut y) = (one[position].clone(), other[position].clone());
            let choice_count =
                if position < equal_count { 1 } else { 6 + u64::from(x.1.get("N").is_none()) };
            let operator = 1 + self.random.below(choice_count) as usize;
            if OPERATORS[operator] == "BETWEEN" && x.0 > y.0 {
                (x, y) = (y, x);
            }
            Test { position, operator, x, y }
        }))
    }

    /// Requires the entries that pass all tests of any alternative, and returns their number.
    fn compare(&self, found: &[Value], alternatives: &[Vec<Test>], is_forward: bool) -> usize {
        let matches =
            |key: &[Ranked]| alternatives.iter().any(|all| all.iter().all(|it| it.holds(key)));
        let expected = self.entries.iter().filter(|it| matches(&it.0));
        assert_eq!(sorted(found), sorted(expected.map(|it| &it.1)));
        let keys = found.iter().map(|item| {
            let (key, _) = self.entries.iter().find(|it| it.1 == *item).unwrap();
            Vec::from_iter(key.iter().map(|it| &it.0))
        });
        assert!(if is_forward { keys.is_sorted() } else { keys.rev().is_sorted() }, "{found:?}");
        found.len()
    }

    async fn check_query(&mut self, count: usize, is_forward: bool) -> usize {
        let tests = self.draw_tests(self.hash_count.max(count - 1), count);
        let limit = self.random.pick(&[Some(1), Some(4), None]);
        let mut input = on_index(json!({"Limit": limit, "ScanIndexForward": is_forward}));
        let (mut legacy, mut texts) = (input.clone(), Vec::new());
        for test in tests.iter().rev() {
            let name = NAMES[test.position];
            texts.push(test.text(&format!(":x{name}"), &format!(":y{name}")));
            for (operand, value) in test.operands() {
                input["ExpressionAttributeValues"][format!("{operand}{name}")] = value.clone();
            }
            let condition = &mut legacy["KeyConditions"][name];
            condition["ComparisonOperator"] = OPERATORS[test.operator].into();
            condition["AttributeValueList"] = test.operands().map(|it| it.1.clone()).collect();
        }
        input["KeyConditionExpression"] = texts.join(" AND ").into();
        let found = self.fixture.read_all("Query", input).await.unwrap();
        assert_eq!(self.fixture.read_all("Query", legacy).await.unwrap(), found);
        self.compare(&found, &[tests], is_forward)
    }

    /// Unlike a query, a statement can have alternatives, gaps and several inequalities.
    async fn check_select(&mut self, count: usize, is_forward: bool) -> usize {
        let mut alternatives = vec![self.draw_tests(self.hash_count, count)];
        if count >= self.hash_count + 2 {
            // With a gap, the alternatives are allowed to overlap.
            alternatives[0].remove(count - 2);
            alternatives.extend([count - 2, count - 1, count].map(|it| self.draw_tests(it, count)));
        }
        let text =
            |all: &Vec<Test>| Vec::from_iter(all.iter().map(|it| it.text("?", "?"))).join(" AND ");
        let condition = Vec::from_iter(alternatives.iter().map(text)).join(" OR ");
        let direction = if is_forward { "ASC" } else { "DESC" };
        let order = NAMES.map(|it| format!("{it} {direction}"))[..self.count].join(", ");
        let parameters =
            Vec::from_iter(alternatives.iter().flatten().flat_map(Test::operands).map(|it| it.1));
        let found =
            select_all(&self.fixture, &format!("{condition} ORDER BY {order}"), &parameters).await;
        self.compare(&found, &alternatives, is_forward)
    }
}

async fn check(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        println!("seed {seed}");
        let (hash_count, count) =
            [(1, 3), (2, 5), (4, 8), (1, 5), (3, 4), (2, 2)][seed as usize % 6];
        let mut model = Model::new(Random::scrambled(seed), hash_count, count).await;
        let (mut queried_count, mut selected_count) = (0, 0);
        for count in (hash_count..=count).cycle().take(24) {
            let is_forward = model.random.one_in(2);
            queried_count += model.check_query(count, is_forward).await;
            selected_count += model.check_select(count, is_forward).await;
        }
        assert!(queried_count.min(selected_count) > 24);
        let mut found = Vec::new();
        for segment in 0..3 {
            let input = on_index(json!({"Limit": 4, "Segment": segment, "TotalSegments": 3}));
            found.extend(model.fixture.read_all("Scan", input).await.unwrap());
        }
        assert_eq!(sorted(&found), sorted(model.entries.iter().map(|it| &it.1)));
        // A part of a hash key needs a scan.
        let value = &model.entries[0].1["k0"];
        let selected = select_all(&model.fixture, "k0 = ?", &[value]).await;
        assert_eq!(sorted(&selected), sorted(found.iter().filter(|it| it["k0"] == *value)));
    }
}

#[tokio::test(start_paused = true)]
async fn reads_match_the_model() {
    check(0..6).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_key_schemas_are_rejected() {
    let fixture = Fixture::new();
    let index = |hash, range| multi_attribute_index("wide", hash, range);
    let mut interleaved = index(&NAMES[..2], &NAMES[2..3]);
    interleaved["KeySchema"].as_array_mut().unwrap().swap(1, 2);
    let (global, local) = ("GlobalSecondaryIndexes", "LocalSecondaryIndexes");
    for (member, value, expected) in [
        (global, json!([index(&NAMES[..5], &[])]), "at most 4"),
        (global, json!([index(&["h"], &NAMES[..5])]), "at most 4"),
        (global, json!([index(&[], &NAMES[..2])]), "not a HASH"),
        (global, json!([index(&NAMES[..2], &NAMES[..1])]), "same name"),
        (global, json!([interleaved]), "must precede"),
        (local, json!([index(&["h"], &NAMES[..2])]), "equal to 2"),
        (local, json!([index(&["h", "r"], &[])]), "not a RANGE"),
        ("KeySchema", index(&["h"], &NAMES[..2])["KeySchema"].take(), "equal to 2"),
        ("KeySchema", index(&["h", "r"], &[])["KeySchema"].take(), "not a RANGE"),
    ] {
        let mut input = definition(&NAMES, Value::Null);
        input[member] = value;
        rejects(&fixture, "CreateTable", input, expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_reads_and_writes_are_rejected() {
    let (fixture, names, text) = (Fixture::new(), ["a", "b", "c", "d"], json!({"S": "v"}));
    let index = multi_attribute_index("wide", &names[..2], &names[2..]);
    fixture.call("CreateTable", definition(&names, json!([index]))).await.unwrap();
    let start = |b, c| {
        let key = json!({"h": text, "r": text, "a": text, "b": {"S": b}, "c": {"S": c}, "d": text});
        json!({"ExclusiveStartKey": key})
    };
    for (condition, mut input, expected) in [
        ("c = :v", json!({}), "missed key schema element: b"),
        ("b > :v", json!({}), "not supported"),
        ("b = :v AND d = :v", json!({}), "c must have equality"),
        ("b = :v AND c > :v AND d = :v", json!({}), "not supported"),
        ("b = :v AND c = :v AND h = :v", json!({}), "missed key schema element: d"),
        ("b = :v", json!({"FilterExpression": "d = :v"}), "Primary key attribute: d"),
        ("b = :v", json!({"ExclusiveStartKey": {"a": text}}), "starting key is invalid"),
        ("b = :v AND c = :v", start("w", "v"), "outside query boundaries"),
        ("b = :v AND c = :v", start("v", "w"), "range key predicate"),
    ] {
        input["KeyConditionExpression"] = format!("a = :v AND {condition}").into();
        input["ExpressionAttributeValues"] = json!({":v": text});
        rejects(&fixture, "Query", on_index(input), expected).await;
    }
    for (clause, expected) in [
        ("a = 'v' ORDER BY c", "non-optional hash key"),
        ("a = 'v' AND b IN ['v', 'w'] ORDER BY a, c", "Must have hash key"),
        ("a = 'v' AND b = 'v' ORDER BY d", "without gaps"),
        ("a = 'v' AND b = 'v' ORDER BY c, d DESC", "one direction"),
    ] {
        rejects(&fixture, "ExecuteStatement", statement(clause), expected).await;
    }
    select_all(&fixture, "a = ? AND b = ? AND c = ? ORDER BY d DESC", &[&text; 3]).await;
    for (name, value, expected) in [
        ("b", json!({"N": "1"}), "Type mismatch"),
        ("d", json!({"S": ""}), "empty string"),
        ("b", json!({"S": "x".repeat(2049)}), "Size limit"),
        ("d", json!({"S": "x".repeat(1025)}), "Size limit"),
    ] {
        let input = json!({"TableName": "things", "Item": {"h": text, "r": text, name: value}});
        rejects(&fixture, "PutItem", input, expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_index_can_have_attributes_of_its_own() {
    let names = Vec::from_iter((0..160).map(|it| format!("k{it}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let indexes = names.chunks(8).map(|it| multi_attribute_index(&it.concat(), &it[..4], &it[4..]));
    Fixture::new().call("CreateTable", definition(&names, indexes.collect())).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn largest_keys_reach_the_last_index() {
    let fixture = Fixture::new();
    let names = (1..20).map(|it| format!("index{it}")).chain(["wide".into()]);
    let indexes = names.map(|it| multi_attribute_index(&it, &NAMES[..4], &NAMES[4..]));
    fixture.call("CreateTable", definition(&NAMES, indexes.collect())).await.unwrap();
    // Escaping doubles the size of zeros.
    let zeros =
        |count: usize, last: char| json!({"S": format!("{}{last}", "\0".repeat(count - 1))});
    let mut item = json!({"h": zeros(2048, 'h')});
    for (range, last) in [('a', 'x'), ('a', 'y'), ('b', 'y'), ('c', 'y')] {
        item["r"] = zeros(1024, range);
        for (position, name) in NAMES.iter().enumerate() {
            item[name] = zeros(if position < 4 { 2048 } else { 1024 }, last);
        }
        put(&fixture, &item).await;
    }
    let clause = NAMES.map(|it| format!("{it} = ?")).join(" AND ");
    assert_eq!(select_all(&fixture, &clause, &NAMES.map(|it| &item[it])).await.len(), 3);
    assert_eq!(fixture.read_all("Scan", on_index(json!({"Limit": 1}))).await.unwrap().len(), 3);
}

mod long {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn reads_match_the_model_on_many_seeds() {
        check(6..100).await;
    }
}
