//! The members of a request that belong to one statement.

use crate::base::constraints::Constraints;
use crate::base::error::{Error, Result};
use crate::base::input::{Json, Object};
use crate::expression::MemoryBudget;
use crate::partiql::{Command, Mutation, STATEMENT_LENGTH_MAX, Statement, Verb};
use crate::value::Value;
use std::borrow::Cow;

/// The same limit as for the values of an expression.
const PARAMETERS_BYTES_MAX: usize = 2 << 20;

pub(super) struct Request<'a> {
    pub(super) text: Cow<'a, str>,
    parameters: Option<Json<'a>>,
    pub(super) is_consistent: bool,
    pub(super) returns_on_failure: bool,
}

impl<'a> Request<'a> {
    /// Reads the members, whose paths in messages start with `prefix`.
    pub(super) fn parse(
        input: &Object<'a>,
        prefix: &str,
        constraints: &mut Constraints,
    ) -> Result<Request<'a>> {
        let on_failure = constraints.one_of(
            format_args!("{prefix}returnValuesOnConditionCheckFailure"),
            input.string("ReturnValuesOnConditionCheckFailure")?.as_deref(),
            &["ALL_OLD", "NONE"],
        );
        let text =
            constraints.required(format_args!("{prefix}statement"), input.string("Statement")?);
        constraints.text(
            format_args!("{prefix}statement"),
            text.as_deref(),
            1..=STATEMENT_LENGTH_MAX,
        );
        if let Some(list) = input.list("Parameters")? {
            constraints.length(
                format_args!("{prefix}parameters"),
                "[]",
                list.len(),
                1..=usize::MAX,
            );
        }
        Ok(Request {
            text: text.unwrap_or_default(),
            parameters: input.get("Parameters"),
            is_consistent: input.boolean("ConsistentRead")?.unwrap_or(false),
            returns_on_failure: on_failure == Some("ALL_OLD"),
        })
    }

    /// Reads the statements of a batch or a transaction, which messages call `path`.
    pub(super) fn parse_list(
        list: Option<Vec<Json<'a>>>,
        path: &str,
        count_max: usize,
        constraints: &mut Constraints,
    ) -> Result<Vec<Request<'a>>> {
        let Some(list) = constraints.required(path, list) else { return Ok(Vec::new()) };
        let shown = if list.is_empty() { "[]" } else { "[...]" };
        constraints.length(path, shown, list.len(), 1..=count_max);
        let parse = |(json, number): (Json<'a>, usize)| {
            Request::parse(&json.object()?, &format!("{path}.{number}.member."), constraints)
        };
        list.into_iter().zip(1..=count_max).map(parse).collect()
    }

    pub(super) fn parameters(&self) -> Result<Vec<Value>> {
        let (mut values, mut bytes) = (Vec::new(), 0);
        for json in self.parameters.map(Json::list).transpose()?.unwrap_or_default() {
            let value = Value::parse(json)?;
            bytes += value.size();
            if bytes > PARAMETERS_BYTES_MAX {
                return Err(Error::validation("The parameters of a statement cannot exceed 2MB"));
            }
            values.push(value);
        }
        Ok(values)
    }

    /// Parses the statement, and checks the name of its table.
    pub(super) fn statement(&self, budget: &mut MemoryBudget<'_>) -> Result<Statement> {
        let statement = Statement::parse(&self.text, self.parameters()?)?;
        budget.charge(&statement)?;
        let Statement { table, command } = statement;
        let mut constraints = Constraints::default();
        let table = constraints.table_name("tableName", Some(table.into())).into_owned();
        constraints.finish().map(|()| Statement { table, command })
    }

    pub(super) fn statement_outside_transaction(
        &self,
        budget: &mut MemoryBudget<'_>,
    ) -> Result<Statement> {
        let statement = self.statement(budget)?;
        if let Command::Write(Mutation { verb: Verb::Exists, .. }) = statement.command {
            let message = "EXISTS can only be used in ExecuteTransaction write requests.";
            return Err(Error::validation(message));
        }
        Ok(statement)
    }
}
