//! `CreateTable`.

use super::description::{Status, describe};
use super::indexes::{NewIndex, add_index, check_indexes};
use super::keys::{Attributes, KeyElement, read_key};
use super::options::Options;
use super::settings::Settings;
use super::stored::table_name;
use super::tags::Tags;
use crate::api::parameters::Parameters;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::input::Object;
use crate::model::key::KeySchema;
use crate::model::schema::{BUCKET_COUNT_DEFAULT, Index};
use crate::session::{Session, tables};

struct Request {
    attributes: Attributes,
    options: Options,
    key: Vec<KeyElement>,
    local_indexes: Option<Vec<NewIndex>>,
    global_indexes: Option<Vec<NewIndex>>,
    tags: Tags,
}

impl Request {
    fn read(parameters: &mut Parameters<'_>) -> Result<Request> {
        parameters.refuse(&["ResourcePolicy", "GlobalTableSourceArn", "VectorIndexes"])?;
        parameters.require(&["AttributeDefinitions"]);
        Ok(Request {
            attributes: Attributes::read(parameters)?,
            options: Options::read(parameters)?,
            key: read_key(parameters, 2)?,
            local_indexes: parameters
                .objects("LocalSecondaryIndexes", |it| NewIndex::read(it, false))?,
            global_indexes: parameters
                .objects("GlobalSecondaryIndexes", |it| NewIndex::read(it, true))?,
            tags: Tags::read(parameters)?,
        })
    }

    fn validate(&self, now_ms: u64) -> Result<(KeySchema, Vec<Index>, Settings)> {
        let mut settings = Settings::default();
        self.options.apply(&mut settings, now_ms)?;
        self.options.check()?;
        if self.key.len() > self.attributes.0.len() {
            return Err(Error::validation(
                "Invalid KeySchema: Some index key attribute have no definition",
            ));
        }
        let key = self.attributes.resolve(&self.key, 1)?;
        self.attributes.check_distinct()?;
        let indexes = self.indexes(&key)?;
        for NewIndex { name, capacity, .. } in self.global_indexes.iter().flatten() {
            let stored = settings.index_capacities.entry(name.clone()).or_default();
            capacity.apply(stored, settings.is_on_demand, Some(name))?;
        }
        self.check_attributes_are_used(&key, &indexes)?;
        self.tags.apply(&mut settings)?;
        Ok((key, indexes, settings))
    }

    fn indexes(&self, key: &KeySchema) -> Result<Vec<Index>> {
        let mut indexes = Vec::new();
        for (scope, list) in [("Local", &self.local_indexes), ("Global", &self.global_indexes)] {
            let Some(list) = list else { continue };
            if list.is_empty() {
                return Err(Error::invalid_parameter(format!(
                    "List of {scope}SecondaryIndexes is empty"
                )));
            }
            if scope == "Local" && key.range().is_empty() {
                return Err(Error::invalid_parameter(
                    "Table KeySchema does not have a range key, which is required when specifying \
                     a LocalSecondaryIndex",
                ));
            }
            for index in list {
                indexes.push(index.resolve(&self.attributes, key)?);
            }
        }
        check_indexes(&indexes).map(|()| indexes)
    }

    fn check_attributes_are_used(&self, key: &KeySchema, indexes: &[Index]) -> Result<()> {
        let used = Attributes::used_by(key, indexes);
        if used.0.len() == self.attributes.0.len() {
            Ok(())
        } else if indexes.is_empty() {
            Err(Error::invalid_parameter(
                "Number of attributes in KeySchema does not exactly match number of attributes \
                 defined in AttributeDefinitions",
            ))
        } else {
            Err(Error::invalid_parameter(format!(
                "Some AttributeDefinitions are not used. AttributeDefinitions: {}, keys used: {}",
                self.attributes.names(),
                used.names()
            )))
        }
    }
}

pub(crate) async fn create_table(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    let name = table_name(input)?;
    let request = Parameters::read(input, Request::read)?;
    let now_ms = session.now_ms();
    let (key, indexes, mut settings) = request.validate(now_ms)?;
    let bucket_count = request.tags.bucket_count()?.unwrap_or(BUCKET_COUNT_DEFAULT);

    let mut table = tables::prepare(session, &name, key, bucket_count).await?;
    // As in DynamoDB, the table and its billing mode date from the same moment.
    table.created_ms = now_ms;
    indexes.into_iter().for_each(|it| add_index(&mut table.schema, it));
    if let Some(stream) = request.options.stream.filter(|it| it.is_enabled) {
        stream.apply(session, &mut table, &mut settings)?;
    }
    settings.request_id = Some(session.caller.request_id);
    settings.store_in(&mut table);

    let create = |old| match old {
        None => Ok(Some(table.clone())),
        Some(old) if Settings::of(&old)?.request_id == settings.request_id => Ok(Some(old)),
        Some(_) => {
            Err(Error::new(ErrorKind::ResourceInUse, format!("Table already exists: {name}")))
        }
    };
    let [_, new] = tables::change(session, &name, &create).await?;
    describe(session, &new.expect("the change returns a table"), Status::Creating).await
}
