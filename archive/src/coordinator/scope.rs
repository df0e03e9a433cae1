//! The view of a session that the loops of one keyspace share.

use super::context::Context;
use super::dispatcher::Dispatcher;
use super::draft::Draft;
use super::holds::Holds;
use crate::format::definition::Definition;

#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) holds: &'a Holds,
    pub(super) draft: &'a Draft,
    pub(super) dispatcher: &'a Dispatcher<'a>,
    pub(super) keyspace: u32,
    pub(super) definition: &'a Definition,
}
