//! DynamoDB's HTTP protocol, without sockets.
//!
//! A server passes the head of a request to [`Gateway::begin`]. Only if that accepts it does the
//! server read the body and call [`Gateway::execute`].

mod call;
mod reply;
mod signature;
#[cfg(test)]
mod tests;

pub use call::{AccessKey, Call, Keys};
pub use reply::{BODY_BYTES_MAX, ErrorClass, Refusal, Reply};

use crate::base::error::Result;
use crate::base::host::{Host, Meter};
use crate::session::Caller;
use crate::store::Stores;
use crate::store::activity::TableReport;
use crate::{api, maintenance};
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{Method, Response};
use std::convert::Infallible;
use std::sync::Arc;

/// The DynamoDB API of one node.
pub struct Gateway {
    stores: Stores,
}

impl Gateway {
    /// Creates the gateway. It does nothing in the background until [`Gateway::maintain`] runs.
    pub fn new(host: Arc<dyn Host>) -> Gateway {
        Gateway { stores: Stores::new(host) }
    }

    /// Does this node's share of the background work, and never returns. Every node must run it.
    pub fn maintain(&self) -> BoxFuture<'_, Infallible> {
        // Boxed, so that the future is compiled with the optimization level of this crate.
        Box::pin(maintenance::run(&self.stores))
    }

    /// Returns the tables of all keyspaces, without I/O.
    pub fn tables(&self) -> Vec<TableReport> {
        let now_ms = self.stores.host.now_ms();
        self.stores.all().iter().flat_map(|it| it.catalog.activities.reports(now_ms)).collect()
    }

    /// Checks the head of a request. With `keys`, it needs a signature. Returns the reply instead
    /// of a call if the request is refused, or is a health check.
    pub fn begin<'a>(&self, head: &'a Parts, keys: Option<&dyn Keys>) -> Result<Call<'a>, Reply> {
        if matches!(head.method, Method::GET | Method::HEAD) && head.uri.path() == "/" {
            return Err(Reply::healthy(signature::header(head, "host").unwrap_or_default()));
        }
        let now_ms = keys.map_or(0, |_| self.stores.host.now_ms());
        Call::parse(head, keys, now_ms).map_err(Reply::failure)
    }

    /// Verifies the signature, and executes the operation.
    pub async fn execute(&self, call: &Call<'_>, body: &[u8], meter: &dyn Meter) -> Reply {
        self.run(call, body, meter).await.map_or_else(Reply::failure, Reply::success)
    }

    async fn run(&self, call: &Call<'_>, body: &[u8], meter: &dyn Meter) -> Result<Vec<u8>> {
        let right = call.verify(body)?;
        let Some(operation) = call.operation else { return call.describe_endpoints() };
        let request_id = call.retry_id(body).unwrap_or_else(|| self.stores.host.random());
        let caller =
            Caller { keyspace: &call.keyspace, region: call.region(), right, request_id, meter };
        api::execute(&self.stores, caller, operation, body).await
    }

    /// Adds the headers to a reply.
    pub fn respond(&self, reply: Reply) -> Response<Vec<u8>> {
        reply.into_response(self.stores.host.random())
    }
}
