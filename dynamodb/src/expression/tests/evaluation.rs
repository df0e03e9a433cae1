use super::setup::*;
use crate::expression::{KeyCondition, KeyTest, Selector, Work};
use crate::value::Value;
use std::ops::Bound::{Excluded, Included, Unbounded};

#[test]
fn conditions_follow_types_and_precedence() {
    let item = item(
        r#"{"n": 10, "s": "hé😀", "b": {"B": "AAH/"}, "l": [1, [2]], "m": {"z": null},
            "ns": {"NS": ["2", "1"]}}"#,
    );
    for (text, expected) in [
        ("n = `10.0` and n > `9` and n >= `10` and n <= `10` and `9` < n", true),
        (r#"n < `10` or n > `10` or n <> `10` or n = `"10"` or n <= s or n >= s"#, false),
        ("x <> y and x <> n and n <> s and size(n) <> `2`", true),
        ("x = y or x <= y or x in (y) or size(n) >= `0`", false),
        ("n between `10` and `10` and n in (s, `10`) and l[1][0] between l[0] and n", true),
        ("n between `1` and `9` or n between `11` and `12`", false),
        (r#"ns = `{"NS": ["1", "2"]}` and b > `{"B": "AAF/"}`"#, true),
        (r#"attribute_exists(m.z) and attribute_type(m.z, `"NULL"`)"#, true),
        (r#"attribute_exists(m[0]) or attribute_not_exists(n) or attribute_type(n, `"S"`)"#, false),
        (r#"begins_with(s, `"h"`) and begins_with(b, `{"B": "AA=="}`)"#, true),
        (r#"contains(s, `"é"`) and contains(b, `{"B": "Af8="}`)"#, true),
        ("contains(l, `[2]`) and contains(ns, `2`)", true),
        (r#"contains(l, `2`) or contains(m, `"z"`) or begins_with(s, `"é"`)"#, false),
        ("size(s) = `4` and size(b) = `3` and size(l) = size(ns) and size(m) = size(`[0]`)", true),
        ("n <> x or n = x and n = x", true),
        ("(n <> x or n = x) and n = x", false),
        ("not n = x and n = x", false),
        ("NOT not ((n) > (size((l))))", true),
    ] {
        assert_eq!(
            condition(text).unwrap().holds(&item, &mut Work::default()),
            Ok(expected),
            "{text}"
        );
    }
}

#[test]
fn conditions_list_their_attributes() {
    let text = "a.x between b and size(c) or not (d in (e) and f = g) or attribute_exists(h)";
    assert_eq!(condition(text).unwrap().attributes().concat(), "abcdefgh");
}

#[test]
fn updates_read_the_old_item() {
    for (old, text, new) in [
        (r#"{"a":1,"b":2}"#, "SET b = a, a = b", r#"{"a":2,"b":1}"#),
        (r#"{"a":1,"c":3}"#, "remove a, x set b = (a - `0.9`)", r#"{"b":0.1,"c":3}"#),
        (r#"{"a":1}"#, "SET a = if_not_exists(a, x) + if_not_exists(x, `5`)", r#"{"a":6}"#),
        (r#"{"a":[1]}"#, "SET a = list_append(`[0]`, a)", r#"{"a":[0,1]}"#),
        (r#"{"a":[0,1,2,3]}"#, "REMOVE a[0], a[2] SET a[3] = a[0]", r#"{"a":[1,0]}"#),
        (r#"{"a":[0]}"#, "SET a[10] = `10`, a[9] = `9` REMOVE a[1]", r#"{"a":[0,9,10]}"#),
        (r#"{"a":[{"b":1},0]}"#, "ADD a[0].b `2`, a[0].c `2`", r#"{"a":[{"b":3,"c":2},0]}"#),
        (
            r#"{"a":{"SS":["b","d"]}}"#,
            r#"ADD a `{"SS":["a","b","c"]}`"#,
            r#"{"a":{"SS":["a","b","c","d"]}}"#,
        ),
        (r#"{"a":{"NS":["1","2"]}}"#, r#"DELETE a `{"NS":["2","3"]}`"#, r#"{"a":{"NS":["1"]}}"#),
        (r#"{"a":{"BS":[""]}}"#, r#"DELETE a `{"BS":[""]}`, x `{"BS":[""]}`"#, "{}"),
    ] {
        assert_eq!(update(text).unwrap().apply(&item(old)), Ok(item(new)), "{text}");
    }
}

#[test]
fn updates_fail_on_unsuitable_items() {
    let old = item(r#"{"n": 1, "l": [], "m": {}}"#);
    for (texts, error) in [
        (&["SET x = n, y = x", "SET n = x + n"][..], "does not exist in the item"),
        (&["SET n = n + l", "SET l = list_append(l, m)", "ADD l `1`"], "incorrect data type"),
        (&[r#"DELETE n `{"NS":["1"]}`"#], "incorrect data type"),
        (&["REMOVE x.y", "SET l.x = n", "SET m[0] = n", "REMOVE l[0].x", "REMOVE n.x"], "path"),
        (&["ADD n `1e38`", "SET n = `9e125` + `1e125`"], "Number overflow"),
    ] {
        texts.iter().for_each(|it| assert_fails(update(it).unwrap().apply(&old), error));
    }
}

#[test]
fn removals_alone_create_no_item() {
    assert!(!update(r#"REMOVE a DELETE b `{"SS":[""]}`"#).unwrap().creates_item());
    assert!(update("REMOVE a ADD b `1`").unwrap().creates_item());
}

#[test]
fn projections_merge_paths_and_compact_lists() {
    let old = item(r#"{"a": [{"x": 1, "y": 2, "z": 3}, 4, 5], "b": {}}"#);
    for (text, selected) in [
        ("a[2], a[0].y, b, a[0].x", r#"{"a": [{"x": 1, "y": 2}, 5], "b": {}}"#),
        ("a[3], a[1].x, a[0][0], b.x, c", "{}"),
    ] {
        assert_eq!(projection(text).unwrap().apply(&old), item(selected));
        assert_eq!(update(&format!("REMOVE {text}")).unwrap().updated(&old), item(selected));
    }
}

#[test]
fn key_conditions_become_bounds() {
    let one = || Value::N(1.into());
    for (text, test) in [
        ("`1` = r", KeyTest::Equal(one())),
        ("`1` > r", KeyTest::Range(Unbounded, Excluded(one()))),
        ("`1` <= r", KeyTest::Range(Included(one()), Unbounded)),
        ("r > `1`", KeyTest::Range(Excluded(one()), Unbounded)),
        ("r <= `1`", KeyTest::Range(Unbounded, Included(one()))),
        ("r between `1` and `2`", KeyTest::Range(Included(one()), Included(Value::N(2.into())))),
        (r#"begins_with(r, `"x"`)"#, KeyTest::Prefix(Value::S("x".into()))),
    ] {
        let parsed = keys(&format!("(h = `0` AND ({text}))")).unwrap();
        assert_eq!(parsed[1], KeyCondition { name: "r".into(), test });
    }
}

#[test]
fn collections_equal_only_themselves() {
    let values = r#"[] [1] [2] [1,1] [[1]] {} {"x":1} {"x":2} {"y":1} {"x":1,"y":1} {"SS":["1"]}
        {"SS":["2"]} {"SS":["1","2"]} {"NS":["1"]} {"NS":["2"]} {"BS":["AAAA"]} {"BS":["AAAB"]}"#;
    let equality = condition("a = b").unwrap();
    for left in values.split_whitespace() {
        for right in values.split_whitespace() {
            let item = item(&format!(r#"{{"a": {left}, "b": {right}}}"#));
            assert_eq!(equality.holds(&item, &mut Work::default()), Ok(left == right), "{item:?}");
        }
    }
}
