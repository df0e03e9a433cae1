//! Converts between ordered requests and the plain reads and writes that every engine serves, so
//! that one history and one checker cover both.

use crate::engine::{
    Entry, Level, OrderedRequest, OrderedResponse, ReadTarget, Request, Response, Step,
    TransactionResult, Verdict, Version, Write,
};

/// Returns the plain request that is equivalent to `request`, if there is one.
pub(super) fn request(request: &OrderedRequest) -> Option<Request> {
    match request {
        // A plain read takes no session token, and a plain scan returns none.
        OrderedRequest::Read { read, .. } => {
            let is_point_read = matches!(read.what, ReadTarget::Keys(_));
            (is_point_read && read.level != Level::ONE).then(|| Request::Read(read.clone()))
        }
        OrderedRequest::Transaction(it) if it.conditions.is_empty() => {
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

/// Returns the response that `request` would have received in place of the plain one.
pub(super) fn response(request: &OrderedRequest, response: Response) -> OrderedResponse {
    match response {
        Response::Written(receipt) => {
            let count =
                if let OrderedRequest::Transaction(it) = request { it.steps.len() } else { 0 };
            let verdict = Verdict::Committed(vec![None; count]);
            let version = Version::from_timestamp(receipt.time);
            OrderedResponse::Transaction(TransactionResult { verdict, version })
        }
        Response::Read(page) => {
            let time = page.entries.iter().map(|entry| entry.time).max().unwrap_or_default();
            OrderedResponse::Read { page, version: Version::from_timestamp(time) }
        }
        Response::Refused(error) => OrderedResponse::Refused(error),
    }
}
