//! Builds checked trees from expressions, substituting their placeholders.

use super::lexer::{Kind, Token};
use super::placeholders::Placeholders;
use super::syntax::{self, Node, Operator, RawChange, RawPath};
use super::vocabulary;
use crate::base::error::{Error, Result};
use crate::base::input::excerpt;
use crate::expression::tree::checks::{exact_operands, path_required};
use crate::expression::tree::condition::{Condition, Operand};
use crate::expression::tree::path::{Path, Step};
use crate::expression::tree::projection::Projection;
use crate::expression::tree::term::Term;
use crate::expression::tree::update::{Change, Update};

pub(super) fn condition(text: &str, placeholders: &mut Placeholders<'_>) -> Result<Condition> {
    let root = syntax::condition(text)?;
    vocabulary::check_condition(&root)?;
    logic(&root, placeholders)
}

pub(super) fn projection(text: &str, placeholders: &mut Placeholders<'_>) -> Result<Projection> {
    let paths = syntax::projection(text)?;
    paths.iter().try_for_each(vocabulary::check_path)?;
    Projection::new(paths.iter().map(|it| path(it, placeholders)).collect::<Result<_>>()?)
}

pub(super) fn update(text: &str, placeholders: &mut Placeholders<'_>) -> Result<Update> {
    let sections = syntax::update(text)?;
    vocabulary::check_update(&sections)?;
    let (mut changes, mut bad_call) = (Vec::new(), None);
    for (target, change) in sections.iter().flat_map(|it| &it.changes) {
        let target = path(target, placeholders)?;
        let change = match change {
            RawChange::Set(root) => match term(root, placeholders)? {
                Ok(term) => Change::Set(term),
                // A bad call is reported last, so its target must still be checked for overlaps.
                Err(error) => {
                    bad_call.get_or_insert(error);
                    Change::Remove
                }
            },
            RawChange::Remove => Change::Remove,
            RawChange::Add(key) => Change::Add(placeholders.value(key)?),
            RawChange::Delete(key) => Change::Delete(placeholders.value(key)?),
        };
        changes.push((target, change));
    }
    let update = Update::new(changes)?;
    bad_call.map_or(Ok(update), Err)
}

fn path(raw: &RawPath<'_>, placeholders: &mut Placeholders<'_>) -> Result<Path> {
    let mut name = |token: &Token<'_>| match token.kind {
        Kind::NamePlaceholder => placeholders.name(token.text),
        _ => Ok(token.text.to_owned()),
    };
    let mut path = Path { name: name(&raw.name)?, steps: Vec::with_capacity(raw.steps.len()) };
    for token in &raw.steps {
        path.steps.push(match token.kind {
            Kind::Integer => Step::Index(index(token.text)?),
            _ => Step::Key(name(token)?),
        });
    }
    Ok(path)
}

fn index(digits: &str) -> Result<u32> {
    digits.parse().map_err(|_| {
        let digits = excerpt(&digits);
        Error::validation(format!(
            "List index is not within the allowable range; index: [{digits}]"
        ))
    })
}

fn logic(node: &Node<'_>, placeholders: &mut Placeholders<'_>) -> Result<Condition> {
    let Node::Apply(operator, nodes) = node else { unreachable!("an operand is not a predicate") };
    let join = match operator {
        Operator::And => Condition::and,
        Operator::Or => Condition::or,
        Operator::Not => return logic(&nodes[0], placeholders).map(Condition::negated),
        _ => return predicate(*operator, operands(nodes, placeholders)?),
    };
    let mut joined = logic(&nodes[0], placeholders)?;
    for node in &nodes[1..] {
        joined = join(joined, logic(node, placeholders)?);
    }
    Ok(joined)
}

fn operands(nodes: &[Node<'_>], placeholders: &mut Placeholders<'_>) -> Result<Vec<Operand>> {
    let mut resolved = Vec::with_capacity(nodes.len());
    for node in nodes {
        resolved.push(match node {
            Node::Path(raw) => path(raw, placeholders).map(Operand::Path),
            Node::Value(key) => placeholders.value(key).map(Operand::Value),
            Node::Apply(size, arguments) => {
                exact_operands(size.name(), operands(arguments, placeholders)?)
                    .and_then(|[it]| it.into_size())
            }
        }?);
    }
    Ok(resolved)
}

fn predicate(operator: Operator<'_>, mut operands: Vec<Operand>) -> Result<Condition> {
    let condition = match operator {
        Operator::In => Condition::In(operands.remove(0), operands),
        Operator::Between => {
            let [subject, low, high] = exact_operands(operator.name(), operands)?;
            Condition::Between(subject, low, high)
        }
        Operator::Call(name @ ("attribute_exists" | "attribute_not_exists")) => {
            match exact_operands(operator.name(), operands)? {
                [Operand::Path(path)] if name == "attribute_exists" => Condition::Exists(path),
                [Operand::Path(path)] => Condition::Exists(path).negated(),
                _ => return Err(path_required(name)),
            }
        }
        _ => {
            let [left, right] = exact_operands(operator.name(), operands)?;
            match operator {
                Operator::Compare(comparator) => Condition::Compare(left, comparator, right),
                Operator::Call("attribute_type") => Condition::HasType(left, right),
                Operator::Call("begins_with") => Condition::BeginsWith(left, right),
                Operator::Call("contains") => Condition::Contains(left, right),
                _ => unreachable!("the vocabulary has no other predicate"),
            }
        }
    };
    condition.check().map(|()| condition)
}

/// The outer error is that of a path or placeholder, and the inner one that of a call.
fn term(node: &Node<'_>, placeholders: &mut Placeholders<'_>) -> Result<Result<Term>> {
    match node {
        Node::Path(raw) => path(raw, placeholders).map(|it| Ok(Term::Path(it))),
        Node::Value(key) => placeholders.value(key).map(|it| Ok(Term::Value(it))),
        Node::Apply(operator, nodes) => {
            let mut arguments = Vec::with_capacity(nodes.len());
            for node in nodes {
                arguments.push(term(node, placeholders)?);
            }
            Ok(call(*operator, arguments))
        }
    }
}

fn call(operator: Operator<'_>, arguments: Vec<Result<Term>>) -> Result<Term> {
    let [left, right] = exact_operands(operator.name(), arguments)?;
    match (operator, left?, Box::new(right?)) {
        (Operator::Plus, left, right) => Ok(Term::Plus(left.into(), right)),
        (Operator::Minus, left, right) => Ok(Term::Minus(left.into(), right)),
        (Operator::Call("list_append"), left, right) => Ok(Term::ListAppend(left.into(), right)),
        (_, Term::Path(path), default) => Ok(Term::IfNotExists(path, default)),
        _ => Err(path_required(operator.name())),
    }
}
