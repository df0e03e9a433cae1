//! The replication engines of this process: the built-in ones, and those that the program has
//! registered.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use treering_dataplane::base::error::{Error, Result};
use treering_replication::cluster::{RAFT, Settings};
use treering_replication::node::builtin_engine;
use treering_replication::protocol::Engine;
use treering_replication::quorum::SLOPPY_QUORUM;

type Constructor = Arc<dyn Fn() -> Box<dyn Engine + Send> + Send + Sync>;

/// It is global, so that `run_command_line` and `serve` need no argument for it.
static REGISTERED: Mutex<BTreeMap<&str, Constructor>> = Mutex::new(BTreeMap::new());

/// Returns whether the archive supports the engine of a keyspace.
pub(crate) fn is_archived(settings: &Settings) -> bool {
    [RAFT, "quorum", SLOPPY_QUORUM].contains(&&*settings.engine)
}

/// Makes a custom replication engine available to the nodes of this process, so that
/// `treering keyspace create --engine NAME` accepts it. Call this before a node starts, and with
/// the same engines on every node of the cluster. `docs/developing/custom-engines.md` has an
/// example.
///
/// # Errors
/// [`Error::Setting`] if `name` is empty, or belongs to another engine.
pub fn register_replication_engine(
    name: &'static str,
    create: impl Fn() -> Box<dyn Engine + Send> + Send + Sync + 'static,
) -> Result<()> {
    let mut registered = REGISTERED.lock();
    if name.is_empty() || builtin_engine(name).is_some() || registered.contains_key(name) {
        let detail = format!("the name {name:?} is empty or already in use; choose another");
        return Err(Error::setting("replication engine", detail));
    }
    registered.insert(name, Arc::new(create));
    Ok(())
}

/// The engine factory of the server.
pub(crate) fn create(name: &str) -> Option<Box<dyn Engine + Send>> {
    #[cfg(feature = "dynamodb")]
    if name == RAFT {
        let raft = treering_replication::raft::Raft::new();
        return Some(Box::new(raft.with_interpreter(treering_dynamodb::interpret)));
    }
    builtin_engine(name).or_else(|| {
        let constructor = REGISTERED.lock().get(name).cloned();
        constructor.map(|create| create())
    })
}

/// Returns the names that a user can choose from.
pub(crate) fn names() -> Vec<&'static str> {
    ["quorum", RAFT, "local"].into_iter().chain(REGISTERED.lock().keys().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_replication::local::Local;

    #[test]
    fn only_unused_names_can_be_registered() {
        let register = |name| register_replication_engine(name, || Box::new(Local::new())).is_ok();
        assert!(create("cache").is_none());
        let results = ["", "raft", "sloppy-quorum", "cache", "cache"].map(register);
        assert_eq!(results, [false, false, false, true, false]);
        assert!(create("cache").is_some() && names().contains(&"cache"));
    }
}
