//! Fuzzes PartiQL statements, through their execution.
//!
//! ```text
//! input:  operation u8 │ statement
//! ```
//!
//! The parameters are attributes of the table's first item.

use super::table::{self, PARSED_ITEM};
use crate::Target;
use crate::input::Input;
use serde_json::json;

pub(crate) const TARGET: Target = Target {
    name: "dynamodb_statement",
    invariant: "a PartiQL statement leaves valid items, or is rejected and changes none",
    run: |data| _ = accepts(data),
    seeds,
};

const PARAMETERS: [&str; 6] = ["h", "r", "b", "m", "ss", "l"];

pub(crate) fn accepts(data: &[u8]) -> bool {
    let (mut input, item) = (Input::new(data), &*PARSED_ITEM);
    let (operation, text) = (input.u8(), String::from_utf8_lossy(input.rest()));
    let mut statement = json!({"Statement": text});
    if let count @ 1.. = text.matches('?').count() {
        let names = PARAMETERS.iter().cycle().take(count);
        statement["Parameters"] = names.map(|name| item[name].clone()).collect();
    }
    let (operation, body) = match operation % 3 {
        0 => ("ExecuteStatement", statement),
        1 => ("BatchExecuteStatement", json!({"Statements": [statement]})),
        _ => ("ExecuteTransaction", json!({"TransactStatements": [statement]})),
    };
    table::call(operation, body.to_string()).is_some()
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "\x00SELECT * FROM tab WHERE h = ? AND (r BETWEEN ? AND 2.5 OR r > 7) ORDER BY r DESC",
        "\x00select m.l[0], \"n\" from tab where h in ['a', 'b''c'] and not x is missing",
        "\x00SELECT h FROM \"tab\".\"gsi\" WHERE begins_with(h, 'a') OR size(b) <> 1",
        "\x00INSERT INTO tab VALUE {'h': ?, 'r': -1e3, 'l': [true, null, {'s': <<'a', 'b'>>}]}",
        "\x00UPDATE tab SET n = n + 1 SET ss = set_add(ss, <<'c'>>) REMOVE l[0] \
         WHERE h = 'a' AND r = 1 RETURNING MODIFIED NEW *",
        "\x00DELETE FROM tab WHERE h = ? AND r = ? AND contains(ss, 'a') RETURNING ALL OLD *",
        "\x01UPDATE tab SET l = list_append(l, [1]) WHERE h = ? AND r = ? AND b = ?",
        "\x02EXISTS(SELECT * FROM tab WHERE h = 'a' AND r = 1 AND attribute_type(n, 'N'))",
    ];
    seeds.map(Vec::from).into()
}
