//! The messages of `Kv.Pipe`, each with its two oneofs merged into one enum. They have the same
//! encoding as the generated messages, at half the size in memory.

use crate::proto::step::Action;
use crate::proto::{
    DeleteRequest, Error, GetRequest, GetResponse, PutRequest, ScanRequest, ScanResponse,
    TransactRequest, TransactResponse, WriteRequest, WriteResponse,
};
use bytes::Bytes;

/// See [`crate::proto::PipeRequest`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct PipeRequest {
    /// An ID chosen by the client.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The operation, or `None` if this version does not know it.
    #[prost(oneof = "Operation", tags = "2, 3, 4, 5, 6, 7")]
    pub operation: Option<Operation>,
}

/// The operation of a [`PipeRequest`].
#[allow(missing_docs, reason = "the .proto file documents the messages")]
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Operation {
    #[prost(message, tag = "2")]
    Get(GetRequest),
    #[prost(message, tag = "3")]
    Put(PutRequest),
    #[prost(message, tag = "4")]
    Delete(DeleteRequest),
    #[prost(message, tag = "5")]
    Write(WriteRequest),
    #[prost(message, tag = "6")]
    Scan(ScanRequest),
    #[prost(message, tag = "7")]
    Transact(TransactRequest),
}

impl Operation {
    /// Returns the partition key, or the first one of a transaction across partitions.
    pub fn key(&self) -> &[u8] {
        match self {
            Operation::Get(GetRequest { key, .. })
            | Operation::Put(PutRequest { key, .. })
            | Operation::Delete(DeleteRequest { key, .. })
            | Operation::Write(WriteRequest { key, .. })
            | Operation::Scan(ScanRequest { key, .. }) => key,
            Operation::Transact(transaction) => transaction.first_partition().1,
        }
    }

    /// Returns whether the operation cannot change anything.
    pub fn is_read(&self) -> bool {
        match self {
            Operation::Get(_) | Operation::Scan(_) => true,
            Operation::Put(_) | Operation::Delete(_) | Operation::Write(_) => false,
            Operation::Transact(transaction) => !transaction.has_writes(),
        }
    }
}

impl TransactRequest {
    /// Returns whether any step is not a get.
    pub fn has_writes(&self) -> bool {
        self.steps.iter().any(|step| !matches!(step.action, Some(Action::Get(_))))
    }

    /// Returns the keyspace and the partition key whose leader coordinates the transaction.
    #[doc(hidden)]
    pub fn first_partition(&self) -> (&str, &Bytes) {
        let first = if self.key.is_empty() { self.partitions().next() } else { None };
        first.unwrap_or((&self.keyspace, &self.key))
    }

    /// Returns the keyspace and the own partition key of each condition, then of each step.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        let conditions = self.conditions.iter().map(|it| (&*it.keyspace, &it.key));
        let all = conditions.chain(self.steps.iter().map(|it| (&*it.keyspace, &it.key)));
        all.map(|(name, key)| (if name.is_empty() { &*self.keyspace } else { name }, key))
    }
}

/// See [`crate::proto::PipeResponse`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct PipeResponse {
    /// The ID of the request.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The outcome, or `None` if this version does not know it.
    #[prost(oneof = "Outcome", tags = "2, 3, 4, 5, 6")]
    pub outcome: Option<Outcome>,
}

/// The outcome of a [`PipeResponse`].
#[allow(missing_docs, reason = "the .proto file documents the messages")]
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Outcome {
    #[prost(message, tag = "2")]
    Found(GetResponse),
    #[prost(message, tag = "3")]
    Written(WriteResponse),
    #[prost(message, tag = "4")]
    Error(Error),
    #[prost(message, tag = "5")]
    Scanned(ScanResponse),
    #[prost(message, tag = "6")]
    Transacted(TransactResponse),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{self, pipe_request, pipe_response};
    use prost::Message;

    // Released code may match on all variants of these enums, so they must not gain any.
    const _: fn(pipe_request::Operation, pipe_response::Outcome) = |operation, outcome| {
        use pipe_request::Operation::{Delete, Get, Put, Write};
        use pipe_response::Outcome::{Error, Found, Written};
        let (Get(_) | Put(_) | Delete(_) | Write(_)) = operation;
        let (Found(_) | Written(_) | Error(_)) = outcome;
    };

    #[test]
    fn requests_have_the_encoding_of_the_generated_message() {
        use pipe_request::{ExtendedOperation as Extended, Operation as Released};
        let cases = [
            (Operation::Get(<_>::default()), Some(Released::Get(<_>::default())), None),
            (Operation::Put(<_>::default()), Some(Released::Put(<_>::default())), None),
            (Operation::Delete(<_>::default()), Some(Released::Delete(<_>::default())), None),
            (Operation::Write(<_>::default()), Some(Released::Write(<_>::default())), None),
            (Operation::Scan(<_>::default()), None, Some(Extended::Scan(<_>::default()))),
            (Operation::Transact(<_>::default()), None, Some(Extended::Transact(<_>::default()))),
        ];
        for (merged, operation, extended_operation) in cases {
            let generated = proto::PipeRequest { id: 7, operation, extended_operation };
            let decoded = PipeRequest::decode(&generated.encode_to_vec()[..]);
            assert_eq!(decoded, Ok(PipeRequest { id: 7, operation: Some(merged) }));
        }
    }

    #[test]
    fn responses_have_the_encoding_of_the_generated_message() {
        use pipe_response::{ExtendedOutcome as Extended, Outcome as Released};
        let cases = [
            (Outcome::Found(<_>::default()), Some(Released::Found(<_>::default())), None),
            (Outcome::Written(<_>::default()), Some(Released::Written(<_>::default())), None),
            (Outcome::Error(<_>::default()), Some(Released::Error(<_>::default())), None),
            (Outcome::Scanned(<_>::default()), None, Some(Extended::Scanned(<_>::default()))),
            (Outcome::Transacted(<_>::default()), None, Some(Extended::Transacted(<_>::default()))),
        ];
        for (merged, outcome, extended_outcome) in cases {
            let generated = proto::PipeResponse { id: 7, outcome, extended_outcome };
            let decoded = PipeResponse::decode(&generated.encode_to_vec()[..]);
            assert_eq!(decoded, Ok(PipeResponse { id: 7, outcome: Some(merged) }));
        }
    }
}
