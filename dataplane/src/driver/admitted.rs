//! Passes the requests of the DynamoDB gateway and the archive through the in-flight window.

use super::requests::RETRY_AFTER_MS;
use super::runner::Driver;
use crate::admission::{ADMISSION_WAIT_MAX, Cost};
use crate::base::semaphore::Permit;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::request::{
    ReadTarget, Request, RequestError, Response, TransactionResult, Verdict,
};

/// A page of up to this size is estimated apart from full pages.
const SHORT_PAGE_BYTES_MAX: usize = 64 << 10;

impl Driver {
    async fn admit(&self, cost: Cost) -> Option<Permit> {
        let window = &self.admission().window;
        if let Some(permit) = window.try_admit(window.bytes_of(cost)) {
            return Some(permit);
        }
        let waiting = window.admit(|| window.bytes_of(cost));
        Box::pin(tokio::time::timeout(ADMISSION_WAIT_MAX, waiting)).await.ok()
    }

    /// Executes a request once it fits in the window, or rejects it as overloaded.
    pub fn execute_admitted<'a>(
        self: &'a Arc<Driver>,
        keyspace: KeyspaceId,
        request: Request,
    ) -> BoxFuture<'a, Response> {
        Box::pin(self.admit_and_execute(keyspace, request))
    }

    async fn admit_and_execute(
        self: &Arc<Driver>,
        keyspace: KeyspaceId,
        request: Request,
    ) -> Response {
        let (cost, operation) = (cost_of(&request), request.write_operation());
        let admission = Arc::clone(self.admission());
        let Some(permit) = self.admit(cost).await else {
            admission.count_rejected_request("requests in flight");
            return Response::Error(RequestError::Overloaded { retry_after_ms: RETRY_AFTER_MS });
        };
        let response = self.dispatch(keyspace, request, move |response| match response {
            Response::Transaction(result) => {
                admission.window.complete_transaction(cost, permit, Some(result_bytes(result)));
            }
            _ => admission.window.complete(cost, permit, response),
        });
        // The node may shut down before it responds.
        response.await.unwrap_or(Response::Error(match operation {
            Some(operation) => RequestError::Unknown { operation, acknowledged: 0 },
            None => RequestError::TimedOut { heard: 0 },
        }))
    }
}

fn cost_of(request: &Request) -> Cost {
    match request {
        Request::Read(read) => match &read.target {
            ReadTarget::Keys(keys) => Cost::Get(keys.iter().map(|it| it.stored().len()).sum()),
            ReadTarget::Span { limits, .. }
                if limits.is_short() || limits.bytes_max <= SHORT_PAGE_BYTES_MAX =>
            {
                Cost::ShortScan
            }
            _ => Cost::Scan,
        },
        Request::Write(write) | Request::Group(write) => {
            let keys = write.entries.iter().map(|it| it.key.stored().len());
            let values = write.entries.iter().flat_map(|it| &it.value).map(|it| it.len());
            Cost::Write(keys.chain(values).sum())
        }
        Request::Bounds(_) => Cost::Write(0),
        Request::Transaction(transaction) => Cost::Transaction(transaction.byte_count()),
        Request::Distributed(it) => Cost::Transaction(it.transaction.byte_count()),
        _ => Cost::Scan,
    }
}

fn result_bytes(result: &TransactionResult) -> usize {
    match &result.verdict {
        Verdict::Committed(values) | Verdict::ConditionFailed { current: values, .. } => {
            values.iter().flatten().map(|it| it.value.len()).sum()
        }
        _ => 0,
    }
}
