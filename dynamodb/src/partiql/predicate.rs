//! Compiles a WHERE clause to a condition.

use super::lexer::Token;
use super::literal;
use super::syntax::{Node, NodeKind, path_argument, unknown_function, unsupported_operator};
use crate::base::error::{Error, Result};
use crate::expression::{
    Comparator, Condition, OPERATOR_COUNT_MAX, Operand, exact_operands, too_many_operators,
    wrong_operand_type,
};
use crate::value::Value;

const CONDITION_FUNCTIONS: [&str; 5] =
    ["attribute_exists", "attribute_not_exists", "attribute_type", "begins_with", "contains"];

pub(super) fn compile(node: Node<'_>) -> Result<Condition> {
    if operator_count(&node) > OPERATOR_COUNT_MAX {
        // DynamoDB stops counting at the limit.
        return Err(too_many_operators(OPERATOR_COUNT_MAX + 1));
    }
    let condition = condition(node)?;
    condition.check().map(|()| condition)
}

fn operator_count(node: &Node<'_>) -> usize {
    let sum = |nodes: &[Node<'_>]| nodes.iter().map(operator_count).sum::<usize>();
    match &node.kind {
        NodeKind::And(parts) | NodeKind::Or(parts) => parts.len() - 1 + sum(parts),
        NodeKind::Not(inner) | NodeKind::Is(inner) => 1 + operator_count(inner),
        NodeKind::Compare(_, sides) | NodeKind::In(sides) => 1 + sum(&**sides),
        NodeKind::Between(operands) => 1 + sum(&**operands),
        NodeKind::Call(arguments) => 1 + sum(arguments),
        NodeKind::List(elements) => sum(elements),
        _ => 0,
    }
}

fn condition(node: Node<'_>) -> Result<Condition> {
    Ok(match node.kind {
        NodeKind::And(parts) => joined(parts, Condition::and)?,
        NodeKind::Or(parts) => joined(parts, Condition::or)?,
        NodeKind::Not(inner) => condition(*inner)?.negated(),
        NodeKind::Compare(comparator, sides) => comparison(comparator, *sides)?,
        NodeKind::Between(operands) => {
            let [tested, low, high] = operands.map(operand);
            Condition::Between(tested?, low?, high?)
        }
        NodeKind::In(sides) => membership(*sides)?,
        NodeKind::Is(tested) => type_test(operand(*tested)?, node.token)?,
        NodeKind::Call(nodes) if !node.token.is("size") => function(node.token, nodes)?,
        _ => {
            let message = "WHERE clause must contain an expression that resolves to a boolean";
            return Err(Error::validation(message));
        }
    })
}

fn joined(parts: Vec<Node<'_>>, join: fn(Condition, Condition) -> Condition) -> Result<Condition> {
    let joined = parts.into_iter().map(condition).reduce(|left, right| Ok(join(left?, right?)));
    joined.expect("an operator has operands")
}

fn is_condition_function(node: &Node<'_>) -> bool {
    matches!(node.kind, NodeKind::Call(_)) && CONDITION_FUNCTIONS.iter().any(|it| node.token.is(it))
}

fn comparison(comparator: Comparator, sides: [Node<'_>; 2]) -> Result<Condition> {
    if !sides.iter().any(is_condition_function) {
        let [left, right] = sides.map(operand);
        return Ok(Condition::Compare(left?, comparator, right?));
    }
    let [left, right] = sides.map(truth);
    let ([left_true, left_false], [right_true, right_false]) = (left?, right?);
    let equal = left_true.and(right_true).or(left_false.and(right_false));
    match comparator {
        Comparator::Eq => Ok(equal),
        Comparator::Ne => Ok(equal.negated()),
        _ => Err(wrong_operand_type(comparator.symbol(), "BOOL")),
    }
}

/// Returns the conditions under which `node` is TRUE and FALSE. An operand may be neither.
fn truth(node: Node<'_>) -> Result<[Condition; 2]> {
    if is_condition_function(&node) {
        return condition(node).map(|it| [it.clone(), it.negated()]);
    }
    let operand = operand(node)?;
    let booleans = [true, false].map(|it| Operand::Value(Value::Bool(it)));
    Ok(booleans.map(|it| Condition::Compare(operand.clone(), Comparator::Eq, it)))
}

fn membership([tested, list]: [Node<'_>; 2]) -> Result<Condition> {
    let tested = operand(tested)?;
    let members = match list.kind {
        NodeKind::List(nodes) => nodes.into_iter().map(operand).collect::<Result<_>>()?,
        NodeKind::Value(Value::L(values)) => values.into_iter().map(Operand::Value).collect(),
        _ => Vec::new(),
    };
    if members.is_empty() {
        return Err(list.token.error("The IN operator requires a list with at least one member"));
    }
    Ok(Condition::In(tested, members))
}

fn type_test(tested: Operand, name: Token<'_>) -> Result<Condition> {
    let type_name = match (name.text.to_ascii_uppercase().as_str(), &tested) {
        ("MISSING", Operand::Path(path)) => return Ok(Condition::Exists(path.clone()).negated()),
        ("MISSING", _) | (_, Operand::Size(_)) => {
            return Err(name.error("The left hand side argument to IS must be a path"));
        }
        ("NULL", _) => "NULL",
        ("BOOLEAN" | "BOOL", _) => "BOOL",
        ("BLOB", _) => "B",
        ("STRING", _) => "S",
        ("NUMERIC", _) => "N",
        ("STRUCT" | "TUPLE", _) => "M",
        ("LIST", _) => "L",
        (other, _) => {
            return Err(name.error(format!(
                "Unsupported data type for IS operator: {other}. Supported data types are \
                 [MISSING, NULL, BOOLEAN, BLOB, STRING, NUMERIC, STRUCT, TUPLE, LIST]"
            )));
        }
    };
    Ok(Condition::HasType(tested, Operand::Value(Value::S(type_name.to_owned()))))
}

fn function(token: Token<'_>, nodes: Vec<Node<'_>>) -> Result<Condition> {
    let name = token.text.to_ascii_lowercase();
    let build = match name.as_str() {
        "attribute_exists" | "attribute_not_exists" => {
            let [path] = exact_operands(&name, nodes)?;
            let exists = Condition::Exists(path_argument(&name, path)?);
            return Ok(if name == "attribute_exists" { exists } else { exists.negated() });
        }
        "attribute_type" => Condition::HasType,
        "begins_with" => Condition::BeginsWith,
        "contains" => Condition::Contains,
        _ => return Err(unknown_function(token)),
    };
    let [first, second] = exact_operands(&name, nodes)?.map(operand);
    Ok(build(first?, second?))
}

fn operand(node: Node<'_>) -> Result<Operand> {
    match node.kind {
        NodeKind::Path(path) => Ok(Operand::Path(path)),
        NodeKind::Call(nodes) if node.token.is("size") => {
            let [measured] = exact_operands("size", nodes)?;
            operand(measured)?.into_size()
        }
        NodeKind::Call(_) if is_condition_function(&node) => {
            Err(node.token.error("The function is not allowed to be used this way"))
        }
        NodeKind::Call(_) => Err(unknown_function(node.token)),
        NodeKind::Arithmetic(_) => Err(unsupported_operator("Condition", node.token)),
        NodeKind::Missing => Err(Error::validation("MISSING must be compared using IS operator")),
        _ => literal::value(node).map(Operand::Value),
    }
}
