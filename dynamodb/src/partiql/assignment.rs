//! Compiles the right side of a SET clause.

use super::lexer::Token;
use super::literal;
use super::syntax::{Node, NodeKind, path_argument, unknown_function, unsupported_operator};
use crate::base::error::Result;
use crate::expression::{Change, Path, Term, exact_operands};
use crate::value::Value;

pub(super) fn compile(target: &Path, node: Node<'_>) -> Result<Change> {
    match node.kind {
        NodeKind::Call(nodes) if node.token.is("set_add") => {
            set_argument(target, node.token, nodes).map(Change::Add)
        }
        NodeKind::Call(nodes) if node.token.is("set_delete") => {
            set_argument(target, node.token, nodes).map(Change::Delete)
        }
        _ => term(node).map(|it| Change::Set(*it)),
    }
}

/// Returns the members that `function` adds to `target` or deletes from it.
fn set_argument(target: &Path, function: Token<'_>, nodes: Vec<Node<'_>>) -> Result<Value> {
    let name = function.text.to_ascii_uppercase();
    let Ok([first, second]) = <[Node<'_>; 2]>::try_from(nodes) else {
        return Err(function.error(format!("{name} must have exactly two arguments")));
    };
    if !matches!(&first.kind, NodeKind::Path(path) if path == target) {
        let message = format!("The first argument to {name} must equal the assignment value");
        return Err(function.error(message));
    }
    let Term::Value(set @ (Value::Ss(_) | Value::Ns(_) | Value::Bs(_))) = *term(second)? else {
        // DynamoDB reports the position of the first argument.
        let message = format!("The second argument to {name} must be a value with type SET");
        return Err(first.token.error(message));
    };
    Ok(set)
}

fn term(node: Node<'_>) -> Result<Box<Term>> {
    Ok(Box::new(match node.kind {
        NodeKind::Path(path) => Term::Path(path),
        NodeKind::Arithmetic(sides) => {
            let [left, right] = *sides;
            match node.token.text {
                "+" => Term::Plus(term(left)?, term(right)?),
                "-" => Term::Minus(term(left)?, term(right)?),
                _ => return Err(unsupported_operator("Update", node.token)),
            }
        }
        NodeKind::Call(nodes) if node.token.is("list_append") => {
            let [first, second] = exact_operands("list_append", nodes)?;
            Term::ListAppend(term(first)?, term(second)?)
        }
        NodeKind::Call(nodes) if node.token.is("if_not_exists") => {
            let [path, default] = exact_operands("if_not_exists", nodes)?;
            Term::IfNotExists(path_argument("if_not_exists", path)?, term(default)?)
        }
        NodeKind::Call(_) => return Err(unknown_function(node.token)),
        _ => Term::Value(literal::value(node)?),
    }))
}
