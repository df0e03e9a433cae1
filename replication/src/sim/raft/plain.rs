//! Converts between transactions and session reads, and the plain writes and reads that every
//! engine serves, so that one history and one checker cover both.

use crate::request::{
    Entry, Level, Read, ReadTarget, Request, Response, Step, TransactionResult, Verdict, Write,
};

/// Returns the plain request that is equivalent to `request`, if there is one.
pub(super) fn request(request: &Request) -> Option<Request> {
    match request {
        // A read at level `ONE` needs its session token.
        Request::Read(read) => {
            let is_point_read = matches!(read.target, ReadTarget::Keys(_));
            (is_point_read && read.level != Level::ONE)
                .then(|| Request::Read(Read { session: None, ..read.clone() }))
        }
        Request::Transaction(it) if it.conditions.is_empty() => {
            let entries = it.steps.iter().map(|step| match step {
                Step::Put { key, value, expires } => {
                    Some(Entry { expires: *expires, ..Entry::put(key, value.clone()) })
                }
                Step::Delete(key) => Some(Entry::delete(key)),
                _ => None,
            });
            Some(Request::Write(Write {
                operation: it.operation,
                age_ms: it.age_ms,
                timeout_ms: it.timeout_ms,
                ..Write::new(entries.collect::<Option<_>>()?, Level::Quorum)
            }))
        }
        _ => None,
    }
}

/// Returns the response that `request` would have received in place of a receipt.
pub(super) fn response(request: &Request, response: Response) -> Response {
    match response {
        Response::Written(receipt) => {
            let count = if let Request::Transaction(it) = request { it.steps.len() } else { 0 };
            let verdict = Verdict::Committed(vec![None; count]);
            let version = receipt.version.expect("a Raft write has a version");
            Response::Transaction(TransactionResult { verdict, version })
        }
        response => response,
    }
}
