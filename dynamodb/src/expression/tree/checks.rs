//! The static checks that conditions, updates and their parsers share.

use crate::base::error::{Error, Result};

pub(crate) const OPERATOR_COUNT_MAX: usize = 300;
/// The most levels of a tree or of parentheses, which bounds recursion. A condition of 300
/// operators needs no more, unless it has double negations.
pub(crate) const TREE_DEPTH_MAX: usize = 202;

/// The types that have an order.
pub(crate) const ORDERED_TYPES: &[&str] = &["S", "N", "B"];
/// The types that have prefixes.
pub(crate) const PREFIX_TYPES: &[&str] = &["S", "B"];

pub(crate) fn too_deep() -> Error {
    Error::validation("The expression is nested too deeply;")
}

pub(super) fn check_tree_depth(depth: usize) -> Result<()> {
    if depth < TREE_DEPTH_MAX { Ok(()) } else { Err(too_deep()) }
}

pub(crate) fn wrong_operand_type(operator: &str, type_name: &str) -> Error {
    Error::validation(format!(
        "Incorrect operand type for operator or function; operator or function: {operator}, \
         operand type: {type_name}"
    ))
}

pub(crate) fn too_many_operators(count: usize) -> Error {
    Error::validation(format!(
        "The expression contains too many operators; operator count: {count}"
    ))
}

/// Returns the operands of `operator`, which requires `N`.
pub(crate) fn exact_operands<T, const N: usize>(
    operator: &str,
    operands: Vec<T>,
) -> Result<[T; N]> {
    let count = operands.len();
    operands.try_into().map_err(|_| {
        Error::validation(format!(
            "Incorrect number of operands for operator or function; operator or function: \
             {operator}, number of operands: {count}"
        ))
    })
}

pub(crate) fn path_required(function: &str) -> Error {
    Error::validation(format!(
        "Operator or function requires a document path; operator or function: {function}"
    ))
}
