//! Parses whole statements.

use super::columns::Columns;
use super::lexer::{TokenKind, malformed};
use super::syntax::{Parser, unexpected_token};
use super::{assignment, literal, predicate};
use crate::base::error::{Error, Result};
use crate::expression::{Change, Condition, Footprint, Path, Step, Update};
use crate::value::{Item, Value};

#[derive(Debug)]
pub(crate) struct Statement {
    pub(crate) table: String,
    pub(crate) command: Command,
}

#[derive(Debug)]
pub(crate) enum Command {
    Select(Select),
    Write(Mutation),
}

#[derive(Debug)]
pub(crate) struct Select {
    pub(crate) index: Option<String>,
    /// `None` selects all attributes.
    pub(crate) columns: Option<Columns>,
    pub(crate) condition: Option<Condition>,
    pub(super) order: Vec<OrderTerm>,
}

#[derive(Debug)]
pub(super) struct OrderTerm {
    pub(super) attribute: String,
    pub(super) is_descending: bool,
}

/// A statement that writes or checks one item.
#[derive(Debug)]
pub(crate) struct Mutation {
    pub(crate) verb: Verb,
    /// The WHERE clause, which includes the key.
    pub(crate) condition: Option<Condition>,
    pub(crate) returning: Option<Returning>,
}

#[derive(Debug)]
pub(crate) enum Verb {
    Insert(Item),
    Update(Update),
    Delete,
    Exists,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Returning {
    /// ALL, as opposed to MODIFIED.
    pub(crate) is_all: bool,
    /// OLD, as opposed to NEW.
    pub(crate) is_old: bool,
}

impl Statement {
    /// Parses `text`, and replaces each `?` with the next parameter. Like DynamoDB, this ignores
    /// surplus parameters.
    pub(crate) fn parse(text: &str, parameters: Vec<Value>) -> Result<Statement> {
        let parser = &mut Parser::new(text, parameters)?;
        let write = |(table, mutation)| (table, Command::Write(mutation));
        let (table, command) = match parser.tokens.take().text.to_ascii_uppercase().as_str() {
            "SELECT" => select(parser).map(|(table, select)| (table, Command::Select(select)))?,
            "INSERT" => write(insert(parser)?),
            "UPDATE" => write(update(parser)?),
            "FROM" => write(update_from(parser)?),
            "DELETE" => write(delete(parser)?),
            "EXISTS" => write(exists(parser)?),
            _ => return Err(malformed("Expected data manipulation")),
        };
        match (parser.tokens.accept(";"), parser.tokens.peek().kind) {
            (_, TokenKind::End) => Ok(Statement { table, command }),
            (true, _) => {
                Err(malformed("Unexpected token after semicolon. (Only one query is allowed.)"))
            }
            (false, _) => Err(unexpected_token()),
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        matches!(self.command, Command::Select(_))
    }
}

impl Footprint for Statement {
    fn heap_bytes(&self) -> usize {
        match &self.command {
            Command::Select(select) => select.condition.heap_bytes() + select.columns.heap_bytes(),
            Command::Write(Mutation { verb, condition, .. }) => {
                let verb_bytes = match verb {
                    Verb::Insert(item) => item.heap_bytes(),
                    Verb::Update(update) => update.heap_bytes(),
                    Verb::Delete | Verb::Exists => 0,
                };
                verb_bytes + condition.heap_bytes()
            }
        }
    }
}

fn select(parser: &mut Parser<'_>) -> Result<(String, Select)> {
    let columns = if parser.tokens.accept("*") { None } else { Some(columns(parser)?) };
    parser.tokens.require("FROM")?;
    let (table, index) = source(parser)?;
    let (condition, order) = (where_clause(parser)?, order_by(parser)?);
    let next = parser.tokens.peek();
    if next.is("LIMIT") || next.is("GROUP") {
        return Err(next.error(format!("Unsupported clause: {}", next.text.to_ascii_uppercase())));
    }
    Ok((table, Select { index, columns, condition, order }))
}

fn insert(parser: &mut Parser<'_>) -> Result<(String, Mutation)> {
    parser.tokens.require("INTO")?;
    let first = parser.tokens.peek();
    let table = parser.path()?;
    if !table.steps.is_empty() {
        return Err(first.error(
            "FROM clause may only contain a single table name in data manipulation statements",
        ));
    }
    parser.tokens.require("VALUE")?;
    let verb = Verb::Insert(literal::item(parser.expression()?)?);
    Ok((table.name, Mutation { verb, condition: None, returning: None }))
}

fn update(parser: &mut Parser<'_>) -> Result<(String, Mutation)> {
    let (table, verb, condition) = (target(parser)?, changes(parser)?, where_clause(parser)?);
    Ok((table, Mutation { verb, condition, returning: returning(parser)? }))
}

/// Parses `FROM table WHERE condition SET ...`, which is another form of UPDATE.
fn update_from(parser: &mut Parser<'_>) -> Result<(String, Mutation)> {
    let (table, condition, verb) = (target(parser)?, where_clause(parser)?, changes(parser)?);
    Ok((table, Mutation { verb, condition, returning: returning(parser)? }))
}

fn delete(parser: &mut Parser<'_>) -> Result<(String, Mutation)> {
    if !parser.tokens.accept("FROM") {
        return Err(malformed("Expected FROM after DELETE"));
    }
    let (table, condition) = (target(parser)?, where_clause(parser)?);
    match returning(parser)? {
        Some(Returning { is_all, is_old }) if !(is_all && is_old) => {
            Err(Error::validation(format!(
                "Invalid returning clause: RETURNING {} {} *. Only RETURNING ALL OLD * is allowed \
                 in DELETE statements.",
                if is_all { "ALL" } else { "MODIFIED" },
                if is_old { "OLD" } else { "NEW" }
            )))
        }
        returning => Ok((table, Mutation { verb: Verb::Delete, condition, returning })),
    }
}

fn exists(parser: &mut Parser<'_>) -> Result<(String, Mutation)> {
    parser.tokens.require("(")?;
    parser.tokens.require("SELECT")?;
    let (table, Select { index, condition, .. }) = select(parser)?;
    parser.tokens.require(")")?;
    if index.is_some() {
        return Err(Error::validation("Operations on indices are not supported in transactions"));
    }
    Ok((table, Mutation { verb: Verb::Exists, condition, returning: None }))
}

fn columns(parser: &mut Parser<'_>) -> Result<Columns> {
    let mut paths = Vec::new();
    while paths.is_empty() || parser.tokens.accept(",") {
        let first = parser.tokens.peek();
        paths.push(parser.path()?);
        if matches!(parser.tokens.peek().text, "(" | "+" | "-") {
            return Err(first.error("Unexpected path component"));
        }
        reject_alias(parser)?;
    }
    Columns::new(paths)
}

fn reject_alias(parser: &Parser<'_>) -> Result<()> {
    match parser.tokens.peek() {
        next if next.is("AS") || next.is_name() => {
            Err(Error::validation("Aliasing is not supported"))
        }
        _ => Ok(()),
    }
}

/// Parses the name of a table, and optionally of an index.
fn source(parser: &mut Parser<'_>) -> Result<(String, Option<String>)> {
    let Path { name, steps } = parser.path()?;
    reject_alias(parser)?;
    Err(Error::validation(match steps.as_slice() {
        _ if parser.tokens.accept(",") => "Only select from a single table or index is supported.",
        [] => return Ok((name, None)),
        [Step::Key(index)] => return Ok((name, Some(index.clone()))),
        _ => "A path may contain at most 2 components in the FROM clause",
    }))
}

fn target(parser: &mut Parser<'_>) -> Result<String> {
    match source(parser)? {
        (table, None) => Ok(table),
        _ => Err(Error::validation("This operation is not supported on an index")),
    }
}

fn where_clause(parser: &mut Parser<'_>) -> Result<Option<Condition>> {
    parser.tokens.accept("WHERE").then(|| predicate::compile(parser.expression()?)).transpose()
}

fn order_by(parser: &mut Parser<'_>) -> Result<Vec<OrderTerm>> {
    let mut terms = Vec::new();
    if !parser.tokens.accept("ORDER") {
        return Ok(terms);
    }
    parser.tokens.require("BY")?;
    while terms.is_empty() || parser.tokens.accept(",") {
        let first = parser.tokens.peek();
        let path = parser.path()?;
        if !path.steps.is_empty() {
            let message = "Argument to ORDER BY must be of type VariableReference. Type: Path";
            return Err(first.error(message));
        }
        let is_descending = !parser.tokens.accept("ASC") && parser.tokens.accept("DESC");
        // Keys are never null, so this has no effect.
        if parser.tokens.accept("NULLS") {
            either(parser, "FIRST", "LAST")?;
        }
        terms.push(OrderTerm { attribute: path.name, is_descending });
    }
    Ok(terms)
}

/// Parses one or more SET and REMOVE clauses. Only SET takes a list.
fn changes(parser: &mut Parser<'_>) -> Result<Verb> {
    let mut changes = Vec::new();
    loop {
        let follows_set = changes.last().is_some_and(|(_, it)| !matches!(it, Change::Remove));
        if parser.tokens.accept("SET") || (follows_set && parser.tokens.accept(",")) {
            let path = parser.path()?;
            parser.tokens.require("=")?;
            let change = assignment::compile(&path, parser.expression()?)?;
            changes.push((path, change));
        } else if parser.tokens.accept("REMOVE") {
            changes.push((parser.path()?, Change::Remove));
        } else if changes.is_empty() {
            return Err(malformed("Expected data manipulation"));
        } else {
            return Update::new(changes).map(Verb::Update);
        }
    }
}

fn returning(parser: &mut Parser<'_>) -> Result<Option<Returning>> {
    if !parser.tokens.accept("RETURNING") {
        return Ok(None);
    }
    let (is_all, is_old) = (either(parser, "ALL", "MODIFIED")?, either(parser, "OLD", "NEW")?);
    parser.tokens.require("*").map(|()| Some(Returning { is_all, is_old }))
}

/// Requires one of two words, and returns whether it is the first.
fn either(parser: &mut Parser<'_>, first: &str, second: &str) -> Result<bool> {
    match parser.tokens.take() {
        token if token.is(first) || token.is(second) => Ok(token.is(first)),
        _ => Err(malformed(format!("Expected {first} or {second}"))),
    }
}
