//! The replication engines of this process: the built-in ones, and those that the program has
//! registered.

use crate::base::error::{Error, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use treering_replication::cluster::RAFT;
use treering_replication::engine::Engine;
use treering_replication::local::Local;
use treering_replication::node::create_engine;
use treering_replication::quorum::{Quorum, SLOPPY_QUORUM};
use treering_replication::store::LARGE_RECORD_BYTES;

type Constructor = fn() -> Box<dyn Engine + Send>;

/// It is global, because a node's engine factory is a function pointer and cannot capture state.
static REGISTERED: Mutex<BTreeMap<&str, Constructor>> = Mutex::new(BTreeMap::new());

/// Makes a custom replication engine available to the nodes of this process, so that
/// `treering keyspace create --engine NAME` accepts it. Call this before a node starts, and with
/// the same engines on every node of the cluster. `docs/custom-engines.md` has an example.
///
/// # Errors
/// [`Error::Setting`] if `name` is empty, or belongs to another engine.
pub fn register_engine(name: &'static str, create: fn() -> Box<dyn Engine + Send>) -> Result<()> {
    let mut registered = REGISTERED.lock();
    if name.is_empty() || create_engine(name).is_some() || registered.contains_key(name) {
        let detail = format!("the name {name:?} is empty or already in use; choose another");
        return Err(Error::setting("replication engine", detail));
    }
    registered.insert(name, create);
    Ok(())
}

/// The engine factory of the server.
pub(crate) fn create(name: &str) -> Option<Box<dyn Engine + Send>> {
    match name {
        "quorum" | SLOPPY_QUORUM => Some(Box::new(
            Quorum::new().reporting_full_disks().with_record_heads(LARGE_RECORD_BYTES),
        )),
        "local" => Some(Box::new(Local::new().reporting_full_disks())),
        _ => create_engine(name).or_else(|| {
            let constructor = REGISTERED.lock().get(name).copied();
            constructor.map(|create| create())
        }),
    }
}

/// Returns the names that a user can choose from.
pub(crate) fn names() -> Vec<&'static str> {
    ["quorum", RAFT, "local"].into_iter().chain(REGISTERED.lock().keys().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unused_names_can_be_registered() {
        let register = |name| register_engine(name, || Box::new(Local::new())).is_ok();
        assert!(create("cache").is_none());
        let results = ["", "raft", "sloppy-quorum", "cache", "cache"].map(register);
        assert_eq!(results, [false, false, false, true, false]);
        assert!(create("cache").is_some() && names().contains(&"cache"));
    }
}
