//! Tablet migration: [`Copies`] fetches the tablets (token ranges) that this node gains or
//! rebuilds, and [`Handoffs`] passes on and drops the tablets that it loses.
//!
//! Both verify their work with Merkle tree exchanges, which they request by returning an
//! [`ExchangeRequest`](super::exchange_request::ExchangeRequest).

mod copy;
mod handoff;
mod pages;

pub(super) use copy::{Copies, rebuild_source_count};
pub(super) use handoff::Handoffs;
