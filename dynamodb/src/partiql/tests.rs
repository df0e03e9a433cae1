use super::*;
use crate::base::error::{ErrorKind, Result};
use crate::base::input::Json;
use crate::expression::Work;
use crate::model::key::{KeyAttribute, KeyRange, KeySchema, KeyType};
use crate::value::{Item, Value};
use std::ops::Bound::{Excluded, Included, Unbounded};

const INSERT: &str = "insert into t value {'s': 'it''s é', 'n': -.15e2, /* set */ 'ns': <<2, +1>>, \
                      'ss': <<'a'>>, 'm': {'l': [TRUE, null, ?, [], {}]}}; -- end";

fn item() -> Item {
    let json = r#"{"s": {"S": "it's é"}, "n": {"N": "-15"}, "ns": {"NS": ["1", "2"]},
        "ss": {"SS": ["a"]}, "m": {"M": {"l": {"L":
        [{"BOOL": true}, {"NULL": true}, {"B": "AQ=="}, {"L": []}, {"M": {}}]}}}}"#;
    Item::parse(Json(json)).unwrap()
}

fn select(clause: &str, parameters: Vec<Value>) -> Result<Select> {
    match Statement::parse(&format!("SELECT * FROM t WHERE {clause}"), parameters)?.command {
        Command::Select(select) => Ok(select),
        other => panic!("{other:?}"),
    }
}

fn plan(select: &Select, range_type: KeyType) -> Result<ReadPlan<'_>> {
    let attribute = |name: &str, kind| KeyAttribute { name: name.into(), kind };
    let key = KeySchema::Composite(attribute("p", KeyType::N), attribute("r", range_type));
    ReadPlan::new(select, &key, |(attribute, _), value| check_key_type(attribute, value))
}

#[test]
fn literals_and_parameters_become_values() {
    let command = Statement::parse(INSERT, vec![Value::B(vec![1])]).unwrap().command;
    assert!(
        matches!(command, Command::Write(Mutation { verb: Verb::Insert(it), .. }) if it == item())
    );
}

#[test]
fn operators_and_functions_compile_to_conditions() {
    for (holds, fails) in [
        ("n = -15 OR n = 1 AND n = 2", "(n = -15 OR n = 1) AND n = 2"),
        ("NOT n = -15 OR n != 0", "NOT (n = -15 OR n <> 0)"),
        ("n <= -15 AND n >= -15 AND 0 > n AND n < 0", "n < -15 OR n > -15"),
        ("n BETWEEN -15 AND 0 AND n IN (-15)", "n NOT BETWEEN -15 AND 0 OR n NOT IN [1, -15]"),
        ("N IS MISSING AND \"m.l\" IS MISSING", "\"n\" IS MISSING OR x IS NOT MISSING"),
        ("m.l[1] IS NULL AND m['l'][2] IS BLOB AND m IS TUPLE", "x IS NULL OR m IS LIST"),
        ("Begins_With(s, 'it') AND contains(ns, 2)", "begins_with(s, 't') OR contains(ns, 3)"),
        ("attribute_type(ns, 'NS') AND size(m.l) = 5", "attribute_type(n, 'S') OR size(ss) > 1"),
        ("attribute_exists(n) = m.l[0]", "attribute_not_exists(n) <> FALSE"),
    ] {
        let evaluate = |it| {
            select(it, Vec::new())
                .unwrap()
                .condition
                .unwrap()
                .holds(&item(), &mut Work::default())
                .unwrap()
        };
        assert_eq!([holds, fails].map(evaluate), [true, false], "{holds}");
    }
}

#[test]
fn invalid_statements_are_rejected() {
    for (statement, expected) in [
        ("DROP TABLE t", "Expected data manipulation"),
        ("SELECT * FROM t; SELECT", "Only one query"),
        ("SELECT * FROM t x", "Aliasing"),
        ("SELECT * FROM t.i.j", "at most 2 components"),
        ("SELECT * FROM \"\"", "cannot be an empty string"),
        ("SELECT * FROM t LIMIT 1", "Unsupported clause: LIMIT"),
        ("SELECT \"é\",\n\"è\", count(*) FROM t", "Unexpected path component at 2:6:5"),
        ("SELECT a.x, b.x FROM t", "Duplicate identifiers"),
        ("SELECT * FROM t WHERE a = 1 b", "Unexpected token after expression"),
        ("SELECT * FROM t WHERE a = ?", "Number of parameters"),
        ("SELECT * FROM t WHERE a = 1 + 1", "Operator: +"),
        ("SELECT * FROM t WHERE a IN []", "at least one member"),
        ("SELECT * FROM t WHERE a BETWEEN 2 AND 1", "upper bound"),
        ("SELECT * FROM t WHERE lower(a) = 'a'", "Unrecognized function: lower"),
        ("INSERT INTO t VALUE {'a': [0, 1e126]}", "under root.a[1]"),
        ("INSERT INTO t VALUE {'a': <<1, 'a'>>}", "Unsupported data type in Bag"),
        ("INSERT INTO t VALUE {'a': <<1, 1.0>>}", "duplicates"),
        ("INSERT INTO t VALUE {'a': \"b\"}", "Unsupported data type: b"),
        ("UPDATE t.i SET a = 1", "not supported on an index"),
        ("UPDATE t SET a = 1 REMOVE a.b", "overlap"),
        ("UPDATE t SET a = set_add(b, <<1>>)", "first argument to SET_ADD"),
        ("UPDATE t SET a = set_add(a, 1)", "second argument to SET_ADD"),
        ("DELETE FROM t RETURNING ALL NEW *", "Only RETURNING ALL OLD *"),
    ] {
        let error = Statement::parse(statement, Vec::new()).expect_err(statement);
        assert!(error.message.contains(expected), "{statement}: {error:?}");
    }
}

#[test]
fn truncated_statements_are_validation_errors() {
    for (end, _) in INSERT.char_indices().take_while(|it| it.1 != ';') {
        let error = Statement::parse(&INSERT[..end], vec![Value::Null]).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Validation);
    }
}

#[test]
fn length_and_depth_are_limited() {
    let lists = |depth| format!("a = {}1{}", "[".repeat(depth), "]".repeat(depth));
    let tests = |count| vec!["a = 1"; count].join(" OR ");
    let deep = ["(", "[", "<<", "{'a':", "f(", "NOT ", "1+"].map(|it| (it.repeat(1500), "nested"));
    for (clause, expected) in deep.into_iter().chain([
        ("(".repeat(40) + "1" + &("+1".repeat(40) + ")").repeat(40), "nested"),
        ("a.".repeat(1500), "nesting levels"),
        (lists(33), "Nesting Levels"),
        (tests(151), "too many operators"),
        (" ".repeat(STATEMENT_LENGTH_MAX), "8192 characters"),
    ]) {
        let error = select(&clause, Vec::new()).unwrap_err();
        assert!(error.message.contains(expected), "{expected}: {error:?}");
    }
    for clause in [lists(31), tests(150)] {
        select(&clause, Vec::new()).unwrap();
    }
}

#[test]
fn planner_reads_only_the_keys_that_can_match() {
    let numbers = |count| format!("{:?}", Vec::from_iter(0..count));
    for (clause, expected) in [
        ("1 = p AND r IN [2]", "get"),
        ("p = 1 AND r = 2 AND (a = 1 OR a = 2)", "get, filtered"),
        ("p = 1 AND r > 1 AND r < 5", "1 ranges"),
        ("p = 1 AND r <> 1", "1 ranges, filtered"),
        ("p = 1 AND p = 2", "0 ranges"),
        ("p = 1 OR p = 2 AND (r < 1 OR r >= 1)", "3 ranges"),
        (&format!("p IN {} AND r IN [1, 2]", numbers(25)), "50 ranges"),
        (&format!("p IN {} AND r IN [1, 2, 3]", numbers(17)), "operations for a given query."),
        (&format!("p IN {} OR a = 1", numbers(51)), "scan, filtered"),
        ("NOT p = 1", "scan, filtered"),
        ("p IN [1, a]", "scan, filtered"),
        ("p = 1 AND (r <= 1 OR r >= 1)", "not supported in where clause"),
        ("p = 1 AND r > 'a'", "schema: Key r"),
        ("p > 1 ORDER BY p", "when using ORDER BY clause."),
        ("p = 1 ORDER BY a", "must be part of the primary key"),
        ("p IN [1, 2] ORDER BY r", "specified in WHERE clause."),
    ] {
        let describe = |ReadPlan { access, filter }: ReadPlan<'_>| {
            let access = match access {
                Access::Get(_) => "get".to_owned(),
                Access::Query { ranges, .. } => format!("{} ranges", ranges.len()),
                Access::Scan => "scan".to_owned(),
            };
            access + filter.map_or("", |_| ", filtered")
        };
        let select = select(clause, Vec::new()).unwrap();
        let actual = plan(&select, KeyType::N).map_or_else(|it| it.message, describe);
        assert!(actual.ends_with(expected), "{clause}: {actual}");
    }
}

#[test]
fn prefix_ends_at_its_successor() {
    let text = |it: &str| Value::S(it.into());
    for (kind, prefix, end) in [
        (KeyType::S, text("a\u{d7ff}\u{10ffff}"), Excluded(text("a\u{e000}"))),
        (KeyType::B, Value::B(vec![1, 2, 255]), Excluded(Value::B(vec![1, 3]))),
        (KeyType::B, Value::B(vec![255]), Unbounded),
    ] {
        let select = select("p = 1 AND begins_with(r, ?)", vec![prefix.clone()]).unwrap();
        let Access::Query { ranges, .. } = plan(&select, kind).unwrap().access else { panic!() };
        assert_eq!(ranges[0].1, KeyRange::Between(Included(prefix), end));
    }
}
