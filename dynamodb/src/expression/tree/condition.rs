//! Conditions and filters.

use super::checks::{ORDERED_TYPES, PREFIX_TYPES, check_tree_depth, wrong_operand_type};
use super::path::{Path, attribute_names};
use crate::base::error::{Error, Result};
use crate::base::input::excerpt;
use crate::value::Value;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;

const IN_OPERAND_COUNT_MAX: usize = 100;
const TYPE_NAMES: &str = "B,NULL,SS,BOOL,L,BS,N,NS,S,M";

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Comparator {
    Eq,
    Ne,
    Lt,
    Le,
    Gt,
    Ge,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum Operand {
    Path(Path),
    Value(Value),
    Size(Path),
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum Condition {
    Compare(Operand, Comparator, Operand),
    /// The subject, and its inclusive lower and upper bounds.
    Between(Operand, Operand, Operand),
    In(Operand, Vec<Operand>),
    Exists(Path),
    HasType(Operand, Operand),
    BeginsWith(Operand, Operand),
    Contains(Operand, Operand),
    Not(Box<Condition>),
    And(Vec<Condition>),
    Or(Vec<Condition>),
}

impl Comparator {
    /// Returns the comparator for swapped operands.
    pub(crate) fn reversed(self) -> Comparator {
        match self {
            Comparator::Eq | Comparator::Ne => self,
            Comparator::Lt => Comparator::Gt,
            Comparator::Le => Comparator::Ge,
            Comparator::Gt => Comparator::Lt,
            Comparator::Ge => Comparator::Le,
        }
    }

    pub(crate) fn symbol(self) -> &'static str {
        match self {
            Comparator::Eq => "=",
            Comparator::Ne => "<>",
            Comparator::Lt => "<",
            Comparator::Le => "<=",
            Comparator::Gt => ">",
            Comparator::Ge => ">=",
        }
    }
}

/// The function `size`. It measures strings in UTF-16 code units.
pub(super) fn length(value: &Value) -> Option<Value> {
    let length = match value {
        Value::S(text) if text.is_ascii() => text.len(),
        Value::S(text) => text.chars().count() + text.bytes().filter(|it| *it >= 0xf0).count(),
        Value::B(bytes) => bytes.len(),
        Value::Ss(set) => set.len(),
        Value::Ns(set) => set.len(),
        Value::Bs(set) => set.len(),
        Value::L(list) => list.len(),
        Value::M(map) => map.len(),
        Value::N(_) | Value::Bool(_) | Value::Null => return None,
    };
    Some(Value::N((length as u64).into()))
}

impl Operand {
    /// Returns the operand `size(self)`. Fails if the type has no size.
    pub(crate) fn into_size(self) -> Result<Operand> {
        match self {
            Operand::Path(path) => Ok(Operand::Size(path)),
            Operand::Value(value) => length(&value)
                .map(Operand::Value)
                .ok_or_else(|| wrong_operand_type("size", value.type_name())),
            Operand::Size(_) => Err(wrong_operand_type("size", "N")),
        }
    }

    fn path(&self) -> Option<&Path> {
        if let Operand::Path(path) | Operand::Size(path) = self { Some(path) } else { None }
    }
}

impl Condition {
    pub(crate) fn and(self, other: Condition) -> Condition {
        let parts = |it| if let Condition::And(parts) = it { parts } else { vec![it] };
        let mut all = parts(self);
        all.extend(parts(other));
        Condition::And(all)
    }

    pub(crate) fn or(self, other: Condition) -> Condition {
        let parts = |it| if let Condition::Or(parts) = it { parts } else { vec![it] };
        let mut all = parts(self);
        all.extend(parts(other));
        Condition::Or(all)
    }

    pub(crate) fn negated(self) -> Condition {
        if let Condition::Not(inner) = self { *inner } else { Condition::Not(Box::new(self)) }
    }

    /// Returns the paths that the condition reads, in order and with repetitions.
    pub(crate) fn paths(&self) -> Vec<&Path> {
        let mut paths = Vec::new();
        self.collect_paths(&mut paths);
        paths
    }

    /// Returns the top-level attribute of each of [`Condition::paths`].
    pub(crate) fn attributes(&self) -> Vec<&str> {
        attribute_names(self.paths())
    }

    fn collect_paths<'a>(&'a self, paths: &mut Vec<&'a Path>) {
        match self {
            Condition::Compare(left, _, right)
            | Condition::HasType(left, right)
            | Condition::BeginsWith(left, right)
            | Condition::Contains(left, right) => {
                paths.extend([left, right].into_iter().filter_map(Operand::path));
            }
            Condition::Between(subject, low, high) => {
                paths.extend([subject, low, high].into_iter().filter_map(Operand::path));
            }
            Condition::In(subject, choices) => {
                paths.extend([subject].into_iter().chain(choices).filter_map(Operand::path));
            }
            Condition::Exists(path) => paths.push(path),
            Condition::Not(inner) => inner.collect_paths(paths),
            Condition::And(parts) | Condition::Or(parts) => {
                parts.iter().for_each(|it| it.collect_paths(paths));
            }
        }
    }

    /// Checks the depth, the paths, and the operands whose types are known without an item.
    pub(crate) fn check(&self) -> Result<()> {
        self.check_operands(0)?;
        self.paths().into_iter().try_for_each(Path::check)
    }

    fn check_operands(&self, depth: usize) -> Result<()> {
        check_tree_depth(depth)?;
        match self {
            Condition::Compare(left, comparator, right) => {
                check_distinct(comparator.symbol(), left, right)?;
                match comparator {
                    Comparator::Eq | Comparator::Ne => Ok(()),
                    _ => check_types(comparator.symbol(), &[left, right], ORDERED_TYPES),
                }
            }
            Condition::Between(subject, low, high) => {
                check_types("BETWEEN", &[subject, low, high], ORDERED_TYPES)?;
                check_bounds(low, high)
            }
            Condition::In(_, choices) if choices.len() > IN_OPERAND_COUNT_MAX => {
                Err(Error::validation(format!(
                    "The IN operator is provided with too many operands; number of operands: {}",
                    choices.len()
                )))
            }
            Condition::In(..) | Condition::Exists(_) => Ok(()),
            Condition::HasType(subject, name) => {
                check_distinct("attribute_type", subject, name)?;
                check_type_name(name)
            }
            Condition::BeginsWith(subject, prefix) => {
                check_distinct("begins_with", subject, prefix)?;
                check_types("begins_with", &[subject, prefix], PREFIX_TYPES)
            }
            Condition::Contains(subject, part) => check_distinct("contains", subject, part),
            Condition::Not(inner) => inner.check_operands(depth + 1),
            Condition::And(parts) | Condition::Or(parts) => {
                parts.iter().try_for_each(|it| it.check_operands(depth + 1))
            }
        }
    }
}

fn check_distinct(operator: &str, left: &Operand, right: &Operand) -> Result<()> {
    match left {
        Operand::Path(path) if left == right => Err(Error::validation(format!(
            "The first operand must be distinct from the remaining operands for this operator or \
             function; operator: {operator}, first operand: {}",
            path.quote()
        ))),
        _ => Ok(()),
    }
}

fn check_types(operator: &str, operands: &[&Operand], allowed: &[&str]) -> Result<()> {
    let mut types = operands.iter().filter_map(|operand| match operand {
        Operand::Path(_) => None,
        Operand::Value(value) => Some(value.type_name()),
        Operand::Size(_) => Some("N"),
    });
    types
        .find(|it| !allowed.contains(it))
        .map_or(Ok(()), |it| Err(wrong_operand_type(operator, it)))
}

fn check_type_name(name: &Operand) -> Result<()> {
    match name {
        Operand::Path(_) => {
            Err(wrong_operand_type("attribute_type", "{NS,SS,L,BS,N,M,B,BOOL,NULL,S}"))
        }
        Operand::Value(Value::S(name)) if !TYPE_NAMES.split(',').any(|it| it == name) => {
            Err(Error::validation(format!(
                "Invalid attribute type name found; type: {}, valid types: {{{TYPE_NAMES}}}",
                excerpt(&name)
            )))
        }
        _ => check_types("attribute_type", &[name], &["S"]),
    }
}

fn check_bounds(low: &Operand, high: &Operand) -> Result<()> {
    let (Operand::Value(low), Operand::Value(high)) = (low, high) else { return Ok(()) };
    let requirement = match low.compare(high) {
        None => "same data type for lower and upper bounds",
        Some(Ordering::Greater) => "upper bound to be greater than or equal to lower bound",
        Some(_) => return Ok(()),
    };
    let [low, high] = [low, high].map(|it| format!("{{{}:{}}}", it.type_name(), it.quote()));
    Err(Error::validation(format!(
        "The BETWEEN operator requires {requirement}; lower bound operand: AttributeValue: {low}, \
         upper bound operand: AttributeValue: {high}"
    )))
}
