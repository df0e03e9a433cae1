//! Validates and executes each operation. A handler takes a session and the members of the request,
//! and returns the body of the response.

mod arn;
mod dispatch;
mod items;
mod output;
mod parameters;
mod shapes;
mod statements;
mod streams;
mod tables;

pub(crate) use dispatch::{Operation, execute};
