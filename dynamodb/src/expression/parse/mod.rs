//! Turns the parameters of a request into trees.
//!
//! An expression passes through `lexer`, `syntax`, `vocabulary` and `resolve`. Each stage finishes
//! before the next starts, which gives errors the precedence that they have in DynamoDB.

pub(super) mod budget;
mod legacy;
mod lexer;
mod placeholders;
pub(super) mod request;
mod reserved;
mod resolve;
mod syntax;
mod vocabulary;
