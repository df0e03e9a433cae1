use super::setup::*;
use crate::base::codec;
use crate::base::input::Json;
use crate::expression::{Condition, Expressions, MemoryBudget, Usage, Work};
use crate::testing::caller;
use crate::value::Item;
use serde_json::json;

fn nest(open: &str, core: &str, close: &str, count: usize) -> String {
    open.repeat(count) + core + &close.repeat(count)
}

#[test]
fn limits_are_exact() {
    for (start, repeated, end, count, error) in [
        ("a<b", " ", "", 4093, "expression size: 4097"),
        ("", "not ", "a<b", 299, "operator count: 301"),
        ("a<b", " or a<b", "", 149, "operator count: 301"),
        ("a in (b", ",b", ")", 99, "number of operands: 101"),
        ("a<b", ".c", "", 31, "nesting levels: 33"),
    ] {
        let parse = |count| condition(&format!("{start}{}{end}", repeated.repeat(count)));
        parse(count).unwrap();
        assert_fails(parse(count + 1), error);
    }
}

#[test]
fn the_deepest_expressions_fit_half_of_a_default_stack() {
    let run = || {
        let (value, empty) = (nest(r#"{"a":"#, "1", "}", 31), Item::default());
        let core = format!("not(not(a=`{value}`))");
        let deepest = condition(&nest("not(a<b or ", &core, ")", 99)).unwrap();
        assert!(deepest.check().is_ok() && deepest.holds(&empty, &mut Work::default()).unwrap());
        assert_eq!(codec::decode(&codec::encode(&deepest)), Ok(deepest.clone()));
        assert_fails((0..4).fold(deepest, |it, _| Condition::Or(vec![it])).check(), "too deeply");

        let term = |count| nest("if_not_exists(a,", &format!("`{value}`"), ")", count);
        let deepest = update(&format!("SET a={}", term(201))).unwrap();
        assert_eq!(deepest.apply(&empty).unwrap().len(), 1);
        assert_eq!(codec::decode(&codec::encode(&deepest)), Ok(deepest.clone()));
        assert_fails(update(&format!("SET a={}", term(240))), "too deeply");

        condition(&nest("(not", "(a<b)", ")", 201)).unwrap();
        assert_fails(condition(&nest("not ", "a<b", "", 1023)), "too many operators");
        assert_fails(condition(&(nest("size(", "a", ")", 202) + "<b")), "operand type: N");
        for open in ["(", "f(", "(a<b or"] {
            assert_fails(condition(&open.repeat(4096 / open.len())), "too deeply");
        }
        assert_fails(update(&format!("SET a={}", "(".repeat(4000))), "too deeply");
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(run).unwrap().join().unwrap();
}

#[test]
fn updates_cannot_build_values_past_the_limits() {
    let (text, deep) = ("x".repeat(150 << 10), nest("[", "1", "]", 31));
    let old = item(&format!(r#"{{"l": ["{text}"], "d": {deep}}}"#));
    let apply = |text| update(text).unwrap().apply(&old);
    apply("SET l = list_append(l, l), e = d").unwrap();
    assert_fails(apply("SET a = l, b = l, c = l"), "size to update");
    assert_fails(apply("SET l = list_append(l, if_not_exists(x, list_append(l, l)))"), "size");
    assert_fails(apply("SET l[0] = d"), "Nesting Levels");
}

#[test]
fn placeholders_are_bounded_before_and_after_substitution() {
    let input = |count: usize| {
        let values = (0..count).map(|it| (format!(":{it}"), json!({"S": "x".repeat(400_000)})));
        let values = serde_json::Value::from_iter(values);
        let text = "a in (:0, :0, :0, :0, :0, :0, :0)";
        json!({"ConditionExpression": text, "ExpressionAttributeValues": values}).to_string()
    };
    assert_fails(request(Usage::Write, &input(6)), "Combined size");
    let (part, mut budget) = (input(1), MemoryBudget::new(caller(0).meter));
    let part = Json(&part).object().unwrap();
    Expressions::parse(&part, Usage::Write, &mut budget).unwrap();
    assert_fails(Expressions::parse(&part, Usage::Write, &mut budget), "Repeated placeholders");
}

#[test]
fn work_grows_with_the_parts_that_are_compared() {
    let names = Vec::from_iter((0..1000).map(|it| format!("{it:04}")));
    let map = serde_json::Value::from_iter(names.iter().map(|it| (it, 0)));
    let text = json!("x".repeat(32_000));
    for (value, costly) in [
        (json!(names), &["a = b", "a <> b", "a in (c, b)", "contains(a, c)"][..]),
        (text, &["a = b", "a < b", "begins_with(a, b)", "contains(a, c)", "size(a) = c"]),
        (json!([map]), &["a = b", "contains(a, b[0])"]),
        (json!({"SS": names}), &["a = b"]),
        (json!({"NS": names}), &["a = b"]),
        (json!({"BS": names}), &["a = b"]),
    ] {
        let item = item(&json!({"a": value, "b": value, "c": "y"}).to_string());
        let step_count = |text| {
            let mut work = Work::default();
            condition(text).unwrap().holds(&item, &mut work).unwrap();
            work.step_count
        };
        costly.iter().for_each(|text| assert!(step_count(text) > 1000, "{text}"));
        assert!(step_count("a = c") < 10);
    }
}
