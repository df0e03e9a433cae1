//! Fits a keyspace of a backup into the target cluster: its settings, and the nodes that receive
//! the entries of a `local` keyspace.

use super::report::Findings;
use super::source::Contents;
use crate::base::duration::format_duration;
use crate::base::exit::{Exit, Result};
use crate::base::output;
use crate::connection::cluster::Connection;
use crate::connection::dynamodb::{Catalog, is_served};
use crate::connection::session::strict_quorum;
use crate::connection::target::{admin_client, call};
use crate::connection::{Effect, Target};
use crate::options::factor::{Factor, format_factor};
use bytes::Bytes;
use indicatif::HumanBytes;
use std::collections::HashMap;
use tonic::Code;
use treering_archive::{Definition, Retention};
use treering_client::proto::change_admin_client::ChangeAdminClient;
use treering_client::proto::{
    CreateKeyspaceRequest, CreateKeyspaceWithChangesRequest, ScanRequest, SetFactorRequest,
    StatusResponse,
};
use treering_client::unstable::Pages;

/// The metadata change that prepares a keyspace.
#[derive(Debug)]
enum Change {
    Create(CreateKeyspaceRequest, Option<Retention>),
    SetFactor(SetFactorRequest),
    None,
}

/// How one keyspace is restored.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) source_name: String,
    pub(super) name: String,
    /// Each part of the backup, with its node in the cluster if the engine is `local`.
    pub(super) parts: Vec<(Option<u64>, Option<u64>)>,
    change: Change,
    is_raft: bool,
}

fn factor_of(definition: &Definition) -> Factor {
    (definition.replicas, definition.datacenters.clone().into_iter().collect())
}

fn format_retention(retention: Option<Retention>) -> String {
    let Some(Retention { keep_ms, bytes_max, old_values, .. }) = retention else {
        return "change stream turned off".to_owned();
    };
    let (time, size) = (format_duration(keep_ms / 1000), HumanBytes(bytes_max));
    let note = if old_values { " with old values" } else { "" };
    format!("change retention of {time} and {size}{note}")
}

/// Lowers a factor to the number of nodes. It becomes a total if the cluster lacks a datacenter.
fn fit_factor((replicas, datacenters): Factor, status: &StatusResponse) -> Factor {
    let nodes = || status.nodes.iter().filter(|node| node.weight > 0);
    let size = |name: &String| nodes().filter(|node| node.datacenter == *name).count() as u32;
    if !datacenters.is_empty() && datacenters.keys().all(|name| size(name) > 0) {
        let fitted = datacenters.iter().map(|(name, count)| (name.clone(), size(name).min(*count)));
        return (0, fitted.collect());
    }
    let total = datacenters.into_values().fold(replicas, u32::saturating_add);
    (total.min(nodes().count() as u32), HashMap::new())
}

/// Assigns the parts of a `local` keyspace to nodes: to those with the same IDs if all exist, and
/// otherwise in order of ID.
fn assign_nodes(
    contents: &Contents,
    status: &StatusResponse,
    findings: &mut Findings,
) -> Vec<(Option<u64>, Option<u64>)> {
    let ids: Vec<_> = status.nodes.iter().map(|node| Some(node.id)).collect();
    let (name, parts) = (&contents.definition.name, &contents.parts);
    if parts.iter().all(|node| node.is_none() || ids.contains(node)) {
        return parts.iter().map(|node| (*node, *node)).collect();
    }
    let assigned: Vec<_> = parts.iter().copied().zip(ids).collect();
    for (from, to) in
        assigned.iter().filter_map(|(from, to)| from.zip(*to)).filter(|it| it.0 != it.1)
    {
        findings.warnings.push(format!(
            "keyspace {name:?} is not replicated; its entries from node {from} go to node {to}"
        ));
    }
    let surplus: Vec<_> = parts[assigned.len()..].iter().flatten().collect();
    if !surplus.is_empty() {
        findings.losses.push(format!(
            "keyspace {name:?} is not replicated, and the cluster has too few nodes for its \
             entries from the nodes {surplus:?}"
        ));
    }
    assigned
}

/// Checks that an existing keyspace can take the entries, and reports the settings that it keeps.
fn check_existing(
    existing: &Definition,
    stored: &Definition,
    keeps_factor: bool,
    findings: &mut Findings,
) -> Result<()> {
    let name = &existing.name;
    let kind = |it: &Definition| {
        let policy = match it.last_writer_wins {
            _ if it.is_raft() => "",
            true => " with last-writer-wins",
            false => " with siblings",
        };
        format!("the {:?} engine{policy}", it.engine)
    };
    if kind(existing) != kind(stored) {
        return Err(Exit::Failed.with_message(format!(
            "keyspace {name:?} uses {}, but the backup uses {}; drop the keyspace, or restore \
             under another name with --keyspace and --as",
            kind(existing),
            kind(stored)
        )));
    }
    let settings = |it: &Definition| {
        let factor =
            keeps_factor.then(|| format!("replication factor {}", format_factor(&factor_of(it))));
        let tablets = stored.has_fixed_tablets.then(|| format!("{} tablets", it.tablets));
        let quorums = if it.sloppy { "sloppy quorums" } else { "strict quorums" };
        [
            factor.unwrap_or_default(),
            tablets.unwrap_or_default(),
            quorums.to_owned(),
            format_retention(it.change_retention),
        ]
    };
    for (kept, stored) in settings(existing).iter().zip(&settings(stored)).filter(|it| it.0 != it.1)
    {
        findings.warnings.push(format!(
            "keyspace {name:?} exists and keeps its {kept}; the backup has {stored}"
        ));
    }
    Ok(())
}

/// Creates a keyspace, with its change stream if the cluster supports that.
async fn create(
    target: &Target,
    keyspace: &CreateKeyspaceRequest,
    retention: Option<Retention>,
    findings: &mut Findings,
) -> Result<()> {
    if let Some(retention) = retention.map(Retention::to_proto) {
        let request = CreateKeyspaceWithChangesRequest {
            keyspace: Some(keyspace.clone()),
            retention: Some(retention),
        };
        let send = async |channel, request| match ChangeAdminClient::new(channel)
            .create_keyspace_with_changes(request)
            .await
        {
            Err(it) if matches!(it.code(), Code::Unimplemented | Code::FailedPrecondition) => {
                Ok(false)
            }
            created => created.map(|_| true),
        };
        if target.call(Effect::Change, request, send).await? {
            return Ok(());
        }
    }
    call!(target, Change, admin_client, create_keyspace(keyspace.clone()))?;
    if retention.is_some() {
        let warning = format!(
            "keyspace {:?} does not get its {}, which requires every node to run a version later \
             than 0.2.0",
            keyspace.name,
            format_retention(retention)
        );
        output::print_stderr(&format!("warning: {warning}"));
        findings.warnings.push(warning);
    }
    Ok(())
}

impl Plan {
    /// Plans the restore of `contents` as the keyspace `name`. `factor` is the operator's choice.
    pub(super) fn new(
        contents: &Contents,
        name: &str,
        factor: Option<Factor>,
        status: &StatusResponse,
        findings: &mut Findings,
    ) -> Result<Plan> {
        let (stored, name) = (&contents.definition, name.to_owned());
        let change = match status.keyspaces.iter().find(|it| it.name == name).map(Definition::of) {
            Some(existing) => {
                check_existing(&existing, stored, factor.is_none(), findings)?;
                match factor.filter(|factor| *factor != factor_of(&existing)) {
                    Some((replicas, datacenters)) => Change::SetFactor(SetFactorRequest {
                        name: name.clone(),
                        replicas,
                        datacenters,
                    }),
                    None => Change::None,
                }
            }
            None => {
                let (original, fitted) = (factor_of(stored), fit_factor(factor_of(stored), status));
                if factor.is_none() && fitted != original {
                    let [original, fitted] = [&original, &fitted].map(format_factor);
                    findings.warnings.push(format!(
                        "keyspace {name:?} gets replication factor {fitted}, because {original} \
                         does not fit this cluster; --replication-factor overrides this"
                    ));
                }
                let (replicas, datacenters) = factor.unwrap_or(fitted);
                Change::Create(
                    CreateKeyspaceRequest {
                        name: name.clone(),
                        replicas,
                        datacenters,
                        engine: stored.engine.clone(),
                        tablets: stored.tablets,
                        may_split: !stored.has_fixed_tablets,
                        last_writer_wins: stored.last_writer_wins,
                        sloppy: stored.sloppy,
                    },
                    stored.change_retention,
                )
            }
        };
        let parts = assign_nodes(contents, status, findings);
        Ok(Plan {
            source_name: stored.name.clone(),
            name,
            parts,
            change,
            is_raft: stored.is_raft(),
        })
    }

    pub(super) fn catalog<'a>(&'a self, connection: &'a Connection) -> Catalog<'a> {
        let session = connection.session(&self.name).awaiting_keyspace();
        Catalog { session, flag: format!("--keyspace {} --as", self.source_name) }
    }

    /// Fails if the keyspace has DynamoDB tables that a restore with this marker must not change.
    pub(super) async fn check_tables(
        &self,
        connection: &Connection,
        marker: Option<&Bytes>,
    ) -> Result<()> {
        if self.is_raft && is_served(&self.name) && !matches!(self.change, Change::Create(..)) {
            self.catalog(connection).check(marker).await?;
        }
        Ok(())
    }

    /// Returns false if the keyspace has an entry where the restore would write.
    pub(super) async fn is_empty(&self, connection: &Connection) -> Result<bool> {
        let (keyspace, options) = (self.name.clone(), strict_quorum());
        let scan = ScanRequest { keyspace, limit: 1, options, ..ScanRequest::default() };
        for (_, node) in &self.parts {
            let session = connection.session(&self.name).at_node_or(*node, &[]);
            let mut pages = Pages::new(session.failover(), scan.clone());
            let (mut has_entry, explain) = (false, |error| session.explain(error));
            while let Some(page) = pages.next().await.map_err(explain)? {
                has_entry |= !page.entries.is_empty();
            }
            if has_entry {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) async fn require_empty(&self, connection: &Connection) -> Result<()> {
        if matches!(self.change, Change::Create(..)) || self.is_empty(connection).await? {
            return Ok(());
        }
        Err(Exit::Failed.with_message(format!(
            "keyspace {:?} is not empty, so nothing was restored. Select another with --keyspace, \
             or restore this one under another name with --as. To write over its entries, pass \
             --overwrite. To add only the missing ones, pass --merge",
            self.name
        )))
    }

    /// Creates the keyspace or sets its replication factor, if necessary.
    pub(super) async fn apply(&self, target: &Target, findings: &mut Findings) -> Result<()> {
        let result = match &self.change {
            Change::Create(request, retention) => {
                create(target, request, *retention, findings).await
            }
            Change::SetFactor(request) => {
                call!(target, Change, admin_client, set_factor(request.clone())).map(drop)
            }
            Change::None => Ok(()),
        };
        result.map_err(|error| error.after(format!("cannot set up keyspace {:?}", self.name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::factor::parse_factor;
    use treering_client::proto::NodeStatus;

    #[test]
    fn factor_is_fitted_to_the_nodes_that_hold_data() {
        let nodes = [("a", 100), ("a", 100), ("b", 100), ("c", 0)].map(|(name, weight)| {
            NodeStatus { datacenter: name.to_owned(), weight, ..NodeStatus::default() }
        });
        let status = StatusResponse { nodes: nodes.into(), ..StatusResponse::default() };
        let cases =
            [("2", "2"), ("5", "3"), ("a=3,b=1", "a=2,b=1"), ("a=1,c=1", "2"), ("x=5", "3")];
        for (stored, fitted) in cases {
            assert_eq!(format_factor(&fit_factor(parse_factor(stored).unwrap(), &status)), fitted);
        }
    }
}
