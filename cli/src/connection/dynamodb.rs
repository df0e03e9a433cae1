//! Hides the DynamoDB tables of a keyspace while a restore or an import writes them.
//!
//! Items, indexes and streams are separate entries, which arrive in any order. The nodes neither
//! serve nor maintain the tables of a keyspace that has the *marker* entry. Its value names the
//! source of the entries, so that only the same source can continue after an interruption.

use super::session::{OPERATION_TIMEOUT_MS, Session};
use crate::base::exit::{Exit, Result};
use bytes::Bytes;
use treering_client::proto::condition::Expected;
use treering_client::proto::step::{Action, Delete, Get, Put};
use treering_client::proto::{
    Condition, RouteResponse, Step, TransactRequest, TransactResponse, WriteOptions,
};
use treering_client::unstable::dynamodb_catalog::{EPOCH, PARTITION, RESTORE_MARKER as MARKER};
use treering_client::wire::kv_client;

pub(crate) use treering_client::wire::is_dynamodb_name as is_served;

/// Returns whether this is the entry that a keyspace gets with its first table.
pub(crate) fn is_epoch(key: &[u8], sort: &[u8]) -> bool {
    (key, sort) == (PARTITION, EPOCH)
}

pub(crate) fn is_marker(key: &[u8], sort: &[u8]) -> bool {
    (key, sort) == (PARTITION, MARKER)
}

#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Tables {
    None,
    Live,
    /// The marker exists, with this value.
    Hidden(Bytes),
}

/// The catalog of a raft keyspace for which [`is_served`] holds.
pub(crate) struct Catalog<'a> {
    pub(crate) session: Session<'a>,
    /// The command's flag that selects another keyspace, for error messages.
    pub(crate) flag: String,
}

impl<'a> Catalog<'a> {
    /// Returns the catalog for an export or import, if the keyspace can have one.
    pub(crate) fn of(session: Session<'a>, routes: &RouteResponse) -> Option<Catalog<'a>> {
        (routes.is_raft && is_served(session.keyspace))
            .then(|| Catalog { session, flag: "--keyspace".to_owned() })
    }

    pub(crate) async fn tables(&self) -> Result<Tables> {
        let steps = [MARKER, EPOCH].map(|sort| (sort, Action::Get(Get {})));
        let results = self.transact([], steps).await?.results;
        let mut values = results.into_iter().map(|result| result.value);
        Ok(match (values.next().flatten(), values.next().flatten()) {
            (Some(marker), _) => Tables::Hidden(marker.value),
            (None, Some(_)) => Tables::Live,
            (None, None) => Tables::None,
        })
    }

    /// Fails if the keyspace has live tables, or with a `source`, the hidden tables of another.
    pub(crate) async fn check(&self, source: Option<&Bytes>) -> Result<Tables> {
        let contents = match self.tables().await? {
            Tables::Live => "DynamoDB tables",
            Tables::Hidden(other) if source.is_some_and(|source| *source != other) => {
                "incomplete DynamoDB tables from another backup or import"
            }
            tables => return Ok(tables),
        };
        Err(Exit::Failed.with_message(format!(
            "keyspace {:?} holds {contents}, and adding entries would make their indexes and \
             streams disagree with their items. Drop the keyspace first, or pass {} \
             dynamodb-NAME, which the DynamoDB API serves at the URL path /NAME",
            self.session.keyspace, self.flag
        )))
    }

    /// Puts the marker for `source`, unless it exists. Fails like [`Catalog::check`].
    pub(crate) async fn hide(&self, source: &Bytes) -> Result<()> {
        let conditions = [MARKER, EPOCH].map(|sort| (sort, Expected::Exists(false)));
        let put = Action::Put(Put { value: source.clone(), ttl_ms: 0 });
        self.transact(conditions, [(MARKER, put)]).await?;
        self.check(Some(source)).await.map(drop)
    }

    /// Deletes the marker if it is that of `source`.
    pub(crate) async fn reveal(&self, source: &Bytes) -> Result<()> {
        let condition = (MARKER, Expected::Value(source.clone()));
        self.transact([condition], [(MARKER, Action::Delete(Delete {}))]).await.map(drop)
    }

    /// Attempts are not deduplicated, so the conditions must make a repeated write harmless.
    async fn transact(
        &self,
        conditions: impl IntoIterator<Item = (&'static [u8], Expected)>,
        steps: impl IntoIterator<Item = (&'static [u8], Action)>,
    ) -> Result<TransactResponse> {
        let conditions = conditions.into_iter().map(|(sort, expected)| Condition {
            sort: sort.into(),
            expected: Some(expected),
            ..Condition::default()
        });
        let steps = steps.into_iter().map(|(sort, action)| Step {
            sort: sort.into(),
            action: Some(action),
            ..Step::default()
        });
        let request = TransactRequest {
            keyspace: self.session.keyspace.to_owned(),
            key: PARTITION.into(),
            conditions: conditions.collect(),
            steps: steps.collect(),
            options: Some(WriteOptions { timeout_ms: OPERATION_TIMEOUT_MS, ..<_>::default() }),
            ..TransactRequest::default()
        };
        let send = async |channel, request| kv_client(channel).transact(request).await;
        Ok(self.session.call(request, send).await?.into_inner())
    }
}
