//! The event log of one key ([`Plan::watch`](super::Plan::watch)), for debugging a failed run. It
//! records the key's requests, responses and store writes, and the faults and cluster changes
//! around them.

use super::history::Operation;
use super::run::Simulation;
use crate::base::ids::NodeId;
use crate::request::{Request, Response, Write};
use crate::storage::{Change, ColumnFamily, Key, StoreRequest};
use crate::version::Record;

impl Simulation<'_> {
    /// Appends a line to the log, if a key is being traced.
    pub(super) fn log_event(&mut self, line: impl FnOnce() -> String) {
        if self.plan.watch.is_some() {
            let (ms, us) = (self.now_us / 1000, self.now_us % 1000);
            self.key_log.push(format!("  {ms:>8}.{us:03} ms  {}", line()));
        }
    }

    /// Returns the description of a failure, followed by the log if a key is being traced.
    pub(super) fn append_log(&self, failure: String) -> String {
        match self.key_log.is_empty() {
            true => failure,
            false => format!("{failure}\nevent log:\n{}", self.key_log.join("\n")),
        }
    }

    /// Logs a client request for the traced key.
    pub(super) fn log_request(&mut self, node: NodeId, operation: &Operation, request: &Request) {
        if self.plan.watch == Some((operation.discipline, operation.key)) {
            let description = match (request, operation.write) {
                (Request::Write(Write { age_ms: None, .. }), Some(write)) => {
                    format!("write {write}")
                }
                (Request::Write(_), Some(write)) => format!("a retry of write {write}"),
                _ => "a read".to_owned(),
            };
            self.log_event(|| format!("a client sends {description} to {node}"));
        }
    }

    /// Logs a response for the traced key.
    pub(super) fn log_response(
        &mut self,
        operation: &Operation,
        node: NodeId,
        response: &Response,
    ) {
        if self.plan.watch == Some((operation.discipline, operation.key)) {
            let description =
                operation.write.map_or("a read".to_owned(), |write| format!("write {write}"));
            let response = match response {
                Response::Written(receipt) => {
                    format!("acknowledged by {} replicas", receipt.replica_count)
                }
                Response::Error(error) => format!("{error:?}"),
                _ => "done".to_owned(),
            };
            self.log_event(|| format!("{node} responds to {description}: {response}"));
        }
    }

    /// Logs the internal state of every running node.
    pub(super) fn log_node_states(&mut self) {
        let nodes = self.machines.values().filter_map(|machine| machine.node.as_ref());
        let nodes: Vec<String> = nodes.map(|node| format!("{node:?}")).collect();
        nodes.into_iter().for_each(|node| self.log_event(|| node));
    }

    /// Logs the changes that a store request makes to the traced key.
    pub(super) fn log_store_request(&mut self, node: NodeId, request: &StoreRequest) {
        let Some((workload, number)) = self.plan.watch else { return };
        let key: Key = super::clients::key(workload, number);
        let (changes, suffix) = match request {
            StoreRequest::BulkLoad(load) => (&load.changes().into(), " (in a load)"),
            StoreRequest::Write { changes, is_synced: true } => (changes, " (synced)"),
            StoreRequest::Write { changes, .. } => (changes, ""),
            StoreRequest::WriteIf { changes, .. } => (changes, " (conditional)"),
            _ => return,
        };
        for change in changes {
            match change {
                Change::Put(ColumnFamily::Records(id), changed_key, value)
                    if changed_key == key.stored() =>
                {
                    let record = Record::decode_stored(value);
                    let dots = record.map(|record| {
                        let dots = record.siblings().iter();
                        dots.map(|sibling| {
                            format!(
                                "{} (operation {}, time {})",
                                sibling.dot, sibling.operation.0, sibling.time
                            )
                        })
                        .collect::<Vec<_>>()
                    });
                    self.log_event(|| format!("{node} stores {dots:?} in {id}{suffix}"));
                }
                Change::Delete(ColumnFamily::Records(id), changed_key)
                    if changed_key == key.stored() =>
                {
                    self.log_event(|| format!("{node} purges the key in {id}{suffix}"));
                }
                Change::DeleteSpan(ColumnFamily::Records(id), span)
                    if span.contains(key.stored()) =>
                {
                    self.log_event(|| format!("{node} drops the tablet in {id}{suffix}"));
                }
                _ => {}
            }
        }
    }

    /// Logs a cluster command and the resulting state of the traced key's tablets.
    pub(super) fn log_command(&mut self, command: &dyn std::fmt::Debug) {
        let Some((workload, number)) = self.plan.watch else { return };
        let token = super::clients::key(workload, number).token();
        let epoch = self.cluster.epoch();
        let keyspaces = self.cluster.keyspaces().map(|(id, keyspace)| {
            let tablet = keyspace.tablet(keyspace.tablet_of(token));
            format!("{id}: {:?} {:?}", tablet.phase(), tablet.members())
        });
        let keyspaces: Vec<String> = keyspaces.collect();
        self.log_event(|| format!("{command:?} creates epoch {epoch}; {}", keyspaces.join("; ")));
    }
}
