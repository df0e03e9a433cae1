//! One gateway without HTTP. Use it under `#[tokio::test(start_paused = true)]`.

use super::host::{MemoryHost, caller};
use crate::api::{self, Operation};
use crate::base::error::Result;
use crate::base::host::Host;
use crate::maintenance;
use crate::session::Caller;
use crate::store::Stores;
use serde_json::Value;
use std::cell::Cell;
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::task::AbortHandle;

thread_local! {
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// Records all panics, because Tokio would hide those of background tasks from the test.
fn record_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            print(panic);
        }));
    });
}

/// Maintenance runs while the test sleeps. `tokio::time::advance` skips hours at no cost.
pub(crate) struct Fixture {
    pub(crate) stores: Arc<Stores>,
    maintenance: AbortHandle,
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        Fixture::on(Arc::new(MemoryHost::new()))
    }

    /// Starts a gateway with empty caches. Several can share a host.
    pub(crate) fn on(host: Arc<dyn Host>) -> Fixture {
        record_panics();
        let stores = Arc::new(Stores::new(host));
        let shared = Arc::clone(&stores);
        let task = tokio::spawn(async move { maintenance::run(&shared).await });
        Fixture { stores, maintenance: task.abort_handle() }
    }

    /// Executes a new request as an administrator. It takes at least 1 ms. An empty body is null.
    pub(crate) async fn call(&self, operation: &str, input: Value) -> Result<Value> {
        self.call_as(caller(self.stores.host.random()), operation, input).await
    }

    pub(crate) async fn call_as(
        &self,
        caller: Caller<'_>,
        operation: &str,
        input: Value,
    ) -> Result<Value> {
        let operation = Operation::parse(&format!("DynamoDB_20120810.{operation}"))?;
        let body = input.to_string();
        let output = Box::pin(api::execute(&self.stores, caller, operation, body.as_bytes())).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(!HAS_PANICKED.take(), "a background task has panicked");
        output.map(|body| match body.is_empty() {
            true => Value::Null,
            false => serde_json::from_slice(&body).expect("the response is not JSON"),
        })
    }

    /// Returns the items of all pages of a query or a scan.
    pub(crate) async fn read_all(&self, operation: &str, mut input: Value) -> Result<Vec<Value>> {
        let mut items = Vec::new();
        loop {
            let mut page = self.call(operation, input.clone()).await?;
            let found = page["Items"].as_array_mut().unwrap();
            assert!(input["Limit"].as_u64().is_none_or(|it| found.len() as u64 <= it), "{input}");
            items.append(found);
            let Some(last) = page.get("LastEvaluatedKey") else { return Ok(items) };
            assert_ne!(input["ExclusiveStartKey"], *last, "the pages never end");
            input["ExclusiveStartKey"] = last.clone();
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.maintenance.abort();
    }
}
