//! A node whose keyspaces are in memory. Its clock follows Tokio's.

use super::storage::Storage;
use crate::base::host::{Host, Keyspace, Meter, Right};
use crate::session::Caller;
use futures_util::future::BoxFuture;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::{Tablets, Token};
use treering_replication::request::{Request, RequestError, Response};
use xxhash_rust::xxh3::xxh3_64;

const TABLET_COUNT: u32 = 16;

struct Unlimited;

impl Meter for Unlimited {
    fn charge(&self, _: usize) -> bool {
        true
    }

    fn force_charge(&self, _: usize) {}
}

/// Returns an administrator of the default keyspace, with unlimited memory.
pub(crate) fn caller(request_id: u64) -> Caller<'static> {
    let (keyspace, region) = ("dynamodb", "us-east-1");
    Caller { keyspace, region, right: Right::Admin, request_id, meter: &Unlimited }
}

pub(crate) struct MemoryHost {
    /// The position of a keyspace is its id.
    keyspaces: Mutex<Vec<(String, Storage)>>,
    /// `None` if the clock is stopped.
    started_at: Option<Instant>,
    random_count: AtomicU64,
    /// Only the requests for which this returns no response are executed.
    reject: fn(&Request) -> Option<Response>,
}

impl MemoryHost {
    /// The time at which every host starts: 2027-01-15T08:00:00Z.
    pub(crate) const START_MS: u64 = 1_800_000_000_000;

    #[cfg(test)]
    pub(crate) fn new() -> MemoryHost {
        MemoryHost { started_at: Some(Instant::now()), ..MemoryHost::stopped() }
    }

    /// Creates a host whose clock never advances.
    pub(crate) fn stopped() -> MemoryHost {
        let (keyspaces, random_count) = Default::default();
        MemoryHost { keyspaces, started_at: None, random_count, reject: |_| None }
    }

    #[cfg(test)]
    pub(super) fn rejecting(reject: fn(&Request) -> Option<Response>) -> MemoryHost {
        MemoryHost { reject, ..MemoryHost::new() }
    }

    /// Creates a host that has the default keyspace.
    #[cfg(test)]
    pub(super) fn with_tablets(count: u32) -> MemoryHost {
        let storage = Storage::new(Tablets::new(count).unwrap());
        MemoryHost { keyspaces: vec![("dynamodb".to_owned(), storage)].into(), ..MemoryHost::new() }
    }

    /// Splits the tablets of the default keyspace, unless it has `count` already.
    #[cfg(test)]
    pub(super) fn split_to(&self, count: u32) {
        let tablets = &mut self.storage(KeyspaceId(0)).tablets;
        *tablets = Tablets::new(count).unwrap().max(*tablets);
    }

    /// Returns whether the leaders of both hosts have the same keyspaces and entries.
    #[cfg(feature = "fuzz")]
    pub(crate) fn has_same_entries(&self, other: &MemoryHost) -> bool {
        let (own, other) = (self.keyspaces.lock(), other.keyspaces.lock());
        own.iter().map(|it| &it.1.leader).eq(other.iter().map(|it| &it.1.leader))
    }

    pub(super) fn storage(&self, id: KeyspaceId) -> MappedMutexGuard<'_, Storage> {
        MutexGuard::map(self.keyspaces.lock(), |all| &mut all[id.0 as usize].1)
    }
}

impl Clone for MemoryHost {
    /// Returns an independent copy of all data.
    fn clone(&self) -> MemoryHost {
        MemoryHost {
            keyspaces: self.keyspaces.lock().clone().into(),
            random_count: self.random_count.load(Ordering::Relaxed).into(),
            ..*self
        }
    }
}

impl Host for MemoryHost {
    fn keyspace(&self, name: &str) -> Option<Keyspace> {
        self.keyspaces().into_iter().find(|it| it.0 == name).map(|it| it.1)
    }

    fn open_keyspace<'a>(
        &'a self,
        name: &'a str,
        creates: bool,
    ) -> BoxFuture<'a, Result<Option<Keyspace>, RequestError>> {
        if creates && self.keyspace(name).is_none() {
            let tablets = Tablets::new(TABLET_COUNT).expect("the count is a power of 2");
            self.keyspaces.lock().push((name.to_owned(), Storage::new(tablets)));
        }
        Box::pin(std::future::ready(Ok(self.keyspace(name))))
    }

    fn keyspaces(&self) -> Vec<(String, Keyspace)> {
        let describe = |(id, (name, storage)): (u32, &(String, Storage))| {
            (name.clone(), Keyspace { id: KeyspaceId(id), tablets: storage.tablets })
        };
        (0..).zip(&*self.keyspaces.lock()).map(describe).collect()
    }

    fn submit(&self, keyspace: KeyspaceId, request: Request) -> BoxFuture<'_, Response> {
        if let Some(response) = (self.reject)(&request) {
            return Box::pin(std::future::ready(response));
        }
        Box::pin(async move {
            // Concurrent operations interleave, as on a real node.
            tokio::task::yield_now().await;
            self.storage(keyspace).execute(&request, None, self.now_ms())
        })
    }

    fn maintains(&self, _: KeyspaceId, _: Token) -> bool {
        true
    }

    fn now_ms(&self) -> u64 {
        MemoryHost::START_MS + self.started_at.map_or(0, |it| it.elapsed().as_millis() as u64)
    }

    fn random(&self) -> u64 {
        xxh3_64(&self.random_count.fetch_add(1, Ordering::Relaxed).to_le_bytes())
    }
}
