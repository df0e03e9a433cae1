//! Conditions, updates and projections. `parse` turns the expressions and legacy parameters of a
//! request into the types of `tree`, which check and evaluate themselves.

mod parse;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use parse::budget::MemoryBudget;
pub(crate) use parse::request::{Expressions, Usage};
pub(crate) use tree::checks::{
    OPERATOR_COUNT_MAX, exact_operands, path_required, too_many_operators, wrong_operand_type,
};
pub(crate) use tree::condition::{Comparator, Condition, Operand};
pub(crate) use tree::evaluate::Work;
pub(crate) use tree::footprint::Footprint;
pub(crate) use tree::key_condition::{KeyCondition, KeyTest};
pub(crate) use tree::path::{Path, Step};
pub(crate) use tree::projection::{Projection, Selector};
pub(crate) use tree::term::{Term, update_too_large};
pub(crate) use tree::update::{Change, Update};
