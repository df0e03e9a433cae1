//! The released constructor of [`KvService`].

use crate::base::clock::Clock;
use crate::driver::Driver;
use crate::keyspace_names::KeyspaceNames;
use crate::metrics::CallMetrics;
use crate::net::tokens::Tokens;
use crate::service::KvService;
use std::sync::Arc;

#[doc(hidden)]
impl KvService {
    /// Takes the `KeyspaceNames` and the `Metrics` of `treering-server`.
    pub fn new(
        driver: Arc<Driver>,
        names: Arc<impl AsRef<Arc<KeyspaceNames>>>,
        clock: Clock,
        tokens: Option<Arc<Tokens>>,
        metrics: Arc<impl AsRef<Arc<CallMetrics>>>,
        cluster: u64,
    ) -> KvService {
        let (names, metrics) = (Arc::clone((*names).as_ref()), Arc::clone((*metrics).as_ref()));
        KvService::with_parts(driver, names, clock, tokens, metrics, cluster)
    }
}
