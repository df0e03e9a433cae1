//! The programs that a tablet's leader runs. Each is a pure function of its inputs.
//!
//! A program declares its inputs at the gateway, and takes them in the same order at the leader.

pub(crate) mod action;
pub(crate) mod catalog;
mod derived;
mod frame;
pub(crate) mod ship;
pub(crate) mod write;

pub(crate) use frame::{Failure, check_fence};

use crate::base::codec::{decode, encode_with_capacity};
use crate::base::error::{Error, ErrorKind};
use frame::Frame;
use serde::{Deserialize, Serialize};
use std::panic::catch_unwind;
use treering_replication::request::Step;
use treering_replication::request::program::{Effects, Invocation};

/// Nodes of different versions exchange this type, so variants may only be appended.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Program {
    Write(write::Writes),
    Ship(Vec<ship::Shipment>),
    Catalog(Box<catalog::Change>),
}

impl Program {
    /// Returns the steps of its transaction. The tablet of the first one coordinates it.
    pub(crate) fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        let adds_data = match self {
            Program::Write(writes) => writes.declare(&mut steps),
            Program::Ship(shipments) => ship::declare(shipments, &mut steps),
            Program::Catalog(change) => change.declare(&mut steps),
        };
        let put_bytes = if let Program::Write(writes) = self { writes.put_bytes() } else { 0 };
        let program = encode_with_capacity(self, 256 + put_bytes);
        steps.push(Step::Run { key: steps[0].key().clone(), program, adds_data });
        steps
    }
}

/// The interpreter that every Raft engine of a cluster with tables needs.
pub fn interpret(invocation: &Invocation<'_>) -> Effects {
    // A panic would abort this node, and the retries would abort each next leader.
    catch_unwind(|| run(invocation)).unwrap_or_else(|_| {
        let error =
            Error::new(ErrorKind::Internal, "The evaluation has failed; see the node's log");
        Frame::run::<()>(invocation, |_| Err(error.into()))
    })
}

fn run(invocation: &Invocation<'_>) -> Effects {
    match decode(invocation.program) {
        Ok(Program::Write(writes)) => Frame::run(invocation, |frame| writes.run(frame)),
        Ok(Program::Ship(all)) => Frame::run(invocation, |frame| ship::run(all, frame)),
        Ok(Program::Catalog(change)) => Frame::run(invocation, |frame| change.run(frame)),
        Err(error) => Frame::run::<()>(invocation, |_| Err(error.into())),
    }
}
