//! Checks a client request against the limits, and against the capabilities of its engine.

use crate::base::ids::KeyspaceId;
use crate::cluster::{Cluster, Keyspace};
use crate::protocol::{Capabilities, Engine, EngineContext, RequestId};
use crate::request::{Level, QuorumMode, ReadTarget, Request, RequestError, Write};

/// Passes a client request to its engine, or rejects it.
#[inline]
pub(super) fn submit(
    engine: &mut dyn Engine,
    cx: &mut EngineContext<'_>,
    id: RequestId,
    mut request: Request,
) {
    match admit(cx.keyspace(), Some(engine.capabilities()), &mut request) {
        Ok(()) => engine.request(cx, id, request),
        Err(error) => cx.respond_error(id, error),
    }
}

/// Returns the error for a request to a keyspace for which the shard has no engine.
pub(super) fn missing_engine_error(
    cluster: &Cluster,
    keyspace: KeyspaceId,
    mut request: Request,
) -> RequestError {
    match cluster.keyspace(keyspace) {
        Ok(state) => admit(state, None, &mut request).expect_err("there is no engine"),
        Err(_) => RequestError::invalid(format!("keyspace {keyspace} is not known on this node")),
    }
}

/// Checks a request and caps its timeout. `capabilities` are those of the keyspace's engine, or
/// `None` if the shard has none.
#[inline]
fn admit(
    keyspace: &Keyspace,
    capabilities: Option<Capabilities>,
    request: &mut Request,
) -> Result<(), RequestError> {
    let settings = keyspace.settings();
    if request.check(settings.tablets).is_err() {
        return Err(rejection(keyspace, request));
    }
    if let Request::Write(write) | Request::Group(write) = request
        && write.deferred_at.is_some()
    {
        let detail = "only nodes may set the time at which a write was deferred; leave it unset";
        return Err(RequestError::invalid(detail));
    }
    let engine = &settings.engine;
    let Some(capabilities) = capabilities else {
        return Err(RequestError::invalid(format!(
            "the keyspace uses the replication engine {engine:?}, which this node does not have"
        )));
    };
    if request.needs_versions() {
        if !capabilities.versions {
            return Err(RequestError::no_versions(&settings.name, engine));
        }
        if !capabilities.distributed_transactions_and_feeds
            && matches!(request, Request::Distributed(_) | Request::Feed(_) | Request::Bounds(_))
        {
            let feature = "transactions across partitions or change streams";
            return Err(RequestError::unsupported(engine, feature));
        }
    } else if let Some(feature) = missing_feature(request, capabilities) {
        return Err(RequestError::unsupported(engine, feature));
    }
    // The protocols assume that no message of a request is in flight for longer than `retry_ms`.
    let timeout_ms = request.timeout_ms_mut();
    *timeout_ms = settings.retry_ms.min(*timeout_ms);
    Ok(())
}

/// Returns the error for a request that is not valid with the current tablets.
#[cold]
fn rejection(keyspace: &Keyspace, request: &Request) -> RequestError {
    request.check(keyspace.first_tablets()).err().unwrap_or(RequestError::Split)
}

/// Returns a feature that a read, a write or a group needs, and that the engine lacks.
fn missing_feature(request: &Request, has: Capabilities) -> Option<&'static str> {
    let has_context = |write: &Write| write.entries.iter().any(|entry| entry.seen.is_some());
    let (level, mode) = match request {
        Request::Read(read) => (read.level, read.mode),
        Request::Write(write) | Request::Group(write) => (write.level, write.mode),
        _ => return None,
    };
    Some(match (level, request) {
        (Level::Linearizable, _) if !has.linearizable => "linearizable reads and writes",
        (Level::LocalQuorum | Level::EachQuorum, _) if !has.datacenters => {
            "datacenter-aware consistency levels"
        }
        (_, Request::Write(it) | Request::Group(it)) if !has.siblings && has_context(it) => {
            "contexts"
        }
        (_, Request::Read(it)) if !has.scans && matches!(it.target, ReadTarget::Span { .. }) => {
            "scans"
        }
        (_, Request::Read(it)) if !has.reverse_scans && it.target.is_reverse() => "reverse scans",
        (_, Request::Group(_)) if !has.groups => "groups of writes",
        _ if mode == QuorumMode::Sloppy && !has.sloppy_quorums => "sloppy quorums",
        _ => return None,
    })
}
