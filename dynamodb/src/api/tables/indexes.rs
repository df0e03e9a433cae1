//! Validates the definitions of secondary indexes.

use super::capacity::CapacityChange;
use super::keys::{ATTRIBUTE_NAME_LENGTH, Attributes, KeyElement, duplicate, read_key};
use crate::api::parameters::Parameters;
use crate::base::error::{Error, Result};
use crate::model::key::{KEY_ATTRIBUTE_COUNT_MAX, KeySchema};
use crate::model::schema::{Index, IndexProjection, PartId, Schema};

pub(super) const GLOBAL_COUNT_MAX: usize = 20;
const LOCAL_COUNT_MAX: usize = 5;
/// The limits on `NonKeyAttributes` in one index, and in all indexes of a table.
const PROJECTED_COUNT_MAX: usize = 20;
const PROJECTED_TOTAL_MAX: usize = 100;

/// An index as a request defines it.
pub(super) struct NewIndex {
    pub(super) name: String,
    pub(super) capacity: CapacityChange,
    is_global: bool,
    key: Vec<KeyElement>,
    projection_type: Option<&'static str>,
    projected: Option<Vec<String>>,
}

pub(super) fn read_index_name(parameters: &mut Parameters<'_>) -> Result<String> {
    parameters.require(&["IndexName"]);
    Ok(parameters.name("IndexName")?.unwrap_or_default())
}

/// Returns the most attributes in the hash key of an index, and in its range key.
fn attribute_count_max(is_global: bool) -> usize {
    if is_global { KEY_ATTRIBUTE_COUNT_MAX } else { 1 }
}

impl NewIndex {
    pub(super) fn read(parameters: &mut Parameters<'_>, is_global: bool) -> Result<NewIndex> {
        let name = read_index_name(parameters)?;
        let key = read_key(parameters, 2 * attribute_count_max(is_global))?;
        parameters.require(&["Projection"]);
        let projection = parameters.object("Projection", |it| {
            let kind = it.one_of("ProjectionType", &["ALL", "INCLUDE", "KEYS_ONLY"])?;
            Ok((
                kind,
                it.texts("NonKeyAttributes", 1..=PROJECTED_COUNT_MAX, ATTRIBUTE_NAME_LENGTH)?,
            ))
        })?;
        let (projection_type, projected) = projection.unwrap_or_default();
        let capacity =
            if is_global { CapacityChange::read(parameters)? } else { CapacityChange::default() };
        Ok(NewIndex { name, capacity, is_global, key, projection_type, projected })
    }

    /// Returns the index for a table with `table_key`. It gets its id from [`add_index`].
    pub(super) fn resolve(&self, attributes: &Attributes, table_key: &KeySchema) -> Result<Index> {
        let (name, is_global) = (self.name.clone(), self.is_global);
        let key = attributes.resolve(&self.key, attribute_count_max(is_global))?;
        if !is_global && key.range().is_empty() {
            let detail = format!("Index KeySchema does not have a range key for index: {name}");
            return Err(Error::invalid_parameter(detail));
        }
        if !is_global && key.hash() != table_key.hash() {
            return Err(Error::invalid_parameter(format!(
                "Index KeySchema does not have the same leading hash key as table KeySchema for \
                 index: {name}. index hash key: {}, table hash key: {}",
                key.hash()[0].name,
                table_key.hash()[0].name
            )));
        }
        let projection = self.projection().map_err(Error::invalid_parameter)?;
        self.capacity.check()?;
        Ok(Index { id: PartId::ITEMS, name, key, projection, is_global })
    }

    fn projection(&self) -> Result<IndexProjection, String> {
        match (self.projection_type.ok_or("Unknown ProjectionType: null")?, &self.projected) {
            ("ALL", None) => Ok(IndexProjection::All),
            ("KEYS_ONLY", None) => Ok(IndexProjection::KeysOnly),
            ("INCLUDE", Some(names)) => match duplicate(names, String::as_str) {
                Some(name) => Err(format!("Duplicate element in NonKeyAttributes: {name}")),
                None => Ok(IndexProjection::Include(names.clone())),
            },
            (kind, None) => {
                Err(format!("ProjectionType is {kind}, but NonKeyAttributes is not specified"))
            }
            (kind, _) => {
                Err(format!("ProjectionType is {kind}, but NonKeyAttributes is specified"))
            }
        }
    }
}

pub(super) fn add_index(schema: &mut Schema, index: Index) {
    let id = schema.next_id();
    schema.indexes.push(Index { id, ..index });
}

/// Checks the rules for all indexes of a table together.
pub(super) fn check_indexes(indexes: &[Index]) -> Result<()> {
    let global_count = indexes.iter().filter(|it| it.is_global).count();
    let projected_counts = indexes.iter().map(|it| match &it.projection {
        IndexProjection::Include(names) => names.len(),
        _ => 0,
    });
    let detail = if let Some(name) = duplicate(indexes, |it| &it.name) {
        format!("Duplicate index name: {name}")
    } else if indexes.len() - global_count > LOCAL_COUNT_MAX {
        format!("Number of LocalSecondaryIndexes exceeds per-table limit of {LOCAL_COUNT_MAX}")
    } else if global_count > GLOBAL_COUNT_MAX {
        format!("GlobalSecondaryIndex count exceeds the per-table limit of {GLOBAL_COUNT_MAX}")
    } else if projected_counts.sum::<usize>() > PROJECTED_TOTAL_MAX {
        format!(
            "Number of projected attributes in all indexes exceeds limit of {PROJECTED_TOTAL_MAX}"
        )
    } else {
        return Ok(());
    };
    Err(Error::invalid_parameter(detail))
}
