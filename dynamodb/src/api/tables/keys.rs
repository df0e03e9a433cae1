//! Validates `AttributeDefinitions` and `KeySchema`.

use crate::api::parameters::Parameters;
use crate::base::error::{Error, Result};
use crate::base::input::excerpt;
use crate::model::key::{KeyAttribute, KeySchema, KeyType};
use crate::model::schema::Index;
use std::ops::RangeInclusive;

/// The length of an attribute's name in the definition of a table.
pub(super) const ATTRIBUTE_NAME_LENGTH: RangeInclusive<usize> = 1..=255;

pub(super) struct KeyElement {
    name: String,
    /// `HASH` or `RANGE`.
    role: &'static str,
}

/// Reads a `KeySchema` of 1 to `count_max` elements.
pub(super) fn read_key(
    parameters: &mut Parameters<'_>,
    count_max: usize,
) -> Result<Vec<KeyElement>> {
    parameters.require(&["KeySchema"]);
    let elements = parameters.objects("KeySchema", |it| {
        let name = it.required_text("AttributeName", ATTRIBUTE_NAME_LENGTH)?;
        it.require(&["KeyType"]);
        Ok(KeyElement { name, role: it.one_of("KeyType", &["HASH", "RANGE"])?.unwrap_or("null") })
    })?;
    let Some(mut elements) = elements else { return Ok(Vec::new()) };
    let shown = bracketed(&elements, |KeyElement { name, role }| {
        format!("KeySchemaElement(attributeName={name}, keyType={role})")
    });
    parameters.constraints.length(
        parameters.path("KeySchema"),
        shown,
        elements.len(),
        1..=count_max,
    );
    elements.truncate(count_max);
    Ok(elements)
}

fn bracketed<T>(elements: &[T], show: fn(&T) -> String) -> String {
    format!("[{}]", excerpt(&elements.iter().map(show).collect::<Vec<_>>().join(", ")))
}

/// Returns the first name that occurs twice in a short list.
pub(super) fn duplicate<T>(elements: &[T], name: fn(&T) -> &str) -> Option<&str> {
    let mut names = elements.iter().map(name).enumerate();
    names.find(|(count, next)| elements[..*count].iter().any(|it| name(it) == *next)).map(|it| it.1)
}

/// The types of key attributes.
pub(super) struct Attributes(pub(super) Vec<KeyAttribute>);

impl Attributes {
    pub(super) fn read(parameters: &mut Parameters<'_>) -> Result<Attributes> {
        let attributes = parameters.objects("AttributeDefinitions", |it| {
            let name = it.required_text("AttributeName", ATTRIBUTE_NAME_LENGTH)?;
            it.require(&["AttributeType"]);
            let kind = match it.one_of("AttributeType", &["B", "N", "S"])? {
                Some("B") => KeyType::B,
                Some("N") => KeyType::N,
                _ => KeyType::S,
            };
            Ok(KeyAttribute { name, kind })
        })?;
        Ok(Attributes(attributes.unwrap_or_default()))
    }

    /// Returns the key attributes of a table and its indexes, sorted by name as in DynamoDB.
    pub(super) fn used_by(key: &KeySchema, indexes: &[Index]) -> Attributes {
        let keys = indexes.iter().map(|it| &it.key).chain([key]);
        let mut used: Vec<_> =
            keys.flat_map(KeySchema::attributes).map(|it| it.0.clone()).collect();
        tiny_sort::stable::sort_by(&mut used, |left, right| left.name.cmp(&right.name));
        used.dedup();
        Attributes(used)
    }

    pub(super) fn get(&self, name: &str) -> Option<&KeyAttribute> {
        self.0.iter().find(|it| it.name == name)
    }

    /// Returns the names, as a message lists them.
    pub(super) fn names(&self) -> String {
        bracketed(&self.0, |it| it.name.clone())
    }

    pub(super) fn check_distinct(&self) -> Result<()> {
        let Some(name) = duplicate(&self.0, |it| &it.name) else { return Ok(()) };
        Err(Error::invalid_parameter(format!(
            "Duplicate AttributeName in AttributeDefinitions: {name}"
        )))
    }

    /// Returns the key that has these elements, with at most `count_max` in each role.
    pub(super) fn resolve(&self, elements: &[KeyElement], count_max: usize) -> Result<KeySchema> {
        let typed = |element: &KeyElement| {
            self.get(&element.name).cloned().ok_or_else(|| {
                Error::invalid_parameter(format!(
                    "Some index key attributes are not defined in AttributeDefinitions. Keys: {}, \
                     AttributeDefinitions: {}",
                    bracketed(elements, |it| it.name.clone()),
                    self.names()
                ))
            })
        };
        let attributes = elements.iter().map(typed).collect::<Result<Vec<_>>>()?;
        let (hash, range) =
            attributes.split_at(elements.iter().take_while(|it| it.role == "HASH").count());
        Err(Error::validation(if hash.len().max(range.len()) > count_max && count_max > 1 {
            "Invalid KeySchema: A key can have at most 4 HASH and 4 RANGE attributes"
        } else if duplicate(elements, |it| &it.name).is_some() {
            match elements.len() {
                2 => {
                    "Both the Hash Key and the Range Key element in the KeySchema have the same \
                     name"
                }
                _ => "Invalid KeySchema: Two KeySchemaElements have the same name",
            }
        } else if hash.is_empty() {
            "Invalid KeySchema: The first KeySchemaElement is not a HASH key type"
        } else if hash.len() > count_max {
            "Invalid KeySchema: The second KeySchemaElement is not a RANGE key type"
        } else if elements[hash.len()..].iter().any(|it| it.role == "HASH") {
            "Invalid KeySchema: All HASH key types must precede the RANGE key types"
        } else {
            return Ok(KeySchema::new(hash, range));
        }))
    }
}
