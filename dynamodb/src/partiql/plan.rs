//! Chooses how to read the items of a SELECT.

use super::spans::{CheckValue, Span, SpanFinder, names_values};
use super::statement::Select;
use crate::base::error::{Error, Result};
use crate::expression::Condition;
use crate::model::key::{KeyRange, KeySchema};
use crate::value::{Item, Value};
use std::cmp::Ordering;

#[derive(Debug)]
pub(crate) enum Access {
    /// Reads the item with this key.
    Get(Item),
    /// Reads disjoint ranges of keys, one after another. Each has the values of the leading
    /// attributes, and the range of the next one.
    Query {
        ranges: Vec<(Vec<Value>, KeyRange)>,
        is_forward: bool,
    },
    Scan,
}

pub(crate) struct ReadPlan<'a> {
    pub(crate) access: Access,
    /// The whole WHERE clause, unless it holds for every item that is read.
    pub(crate) filter: Option<&'a Condition>,
}

impl<'a> ReadPlan<'a> {
    /// Plans a read of the table or index that has `key`. `check` must reject invalid key values.
    pub(crate) fn new(
        select: &'a Select,
        key: &KeySchema,
        check: CheckValue,
    ) -> Result<ReadPlan<'a>> {
        let filter = select.condition.as_ref();
        let keyed = filter.filter(|it| key.hash().iter().all(|hash| names_values(it, &hash.name)));
        check_order(select, key, keyed.is_some())?;
        let Some(condition) = keyed else { return Ok(ReadPlan { access: Access::Scan, filter }) };
        let mut finder = SpanFinder { key, check, needs_filter: false };
        let mut spans = finder.find(condition)?;
        let needs_filter = make_disjoint(&mut spans)? || finder.needs_filter;
        let access = match single_key(&spans, key).filter(|_| select.index.is_none()) {
            Some(key) => Access::Get(key),
            None => query(select, key, spans)?,
        };
        Ok(ReadPlan { access, filter: filter.filter(|_| needs_filter) })
    }
}

fn check_order(select: &Select, key: &KeySchema, has_hash_keys: bool) -> Result<()> {
    Err(match select.order.iter().map(|it| &it.attribute).find(|it| !key.contains(it)) {
        _ if select.order.is_empty() => return Ok(()),
        _ if select.condition.is_none() => {
            Error::validation("Must have WHERE clause in the statement when using ORDER BY clause.")
        }
        Some(name) => Error::validation(format!(
            "Attribute {name} in ORDER BY clause must be part of the primary key"
        )),
        None if has_hash_keys => return Ok(()),
        None => Error::validation(
            "Must have at least one non-optional hash key condition in WHERE clause when using \
             ORDER BY clause.",
        ),
    })
}

/// The position of an attribute in the key, and whether its values ascend.
type Direction = (usize, bool);

fn sort(spans: &mut [Span], directions: impl Iterator<Item = Direction> + Clone) {
    tiny_sort::unstable::sort_by(spans, |a, b| {
        let mut orders = directions.clone().map(|(position, ascends)| {
            let order = a.0[position].compare_start(&b.0[position]);
            if ascends { order } else { order.reverse() }
        });
        orders.find(|it| it.is_ne()).unwrap_or(Ordering::Equal)
    });
}

/// Turns `spans` into disjoint ranges of keys, and returns whether that has added keys.
fn make_disjoint(spans: &mut Vec<Span>) -> Result<bool> {
    let (count, attribute_count) = (spans.len(), spans.first().map_or(0, |it| it.0.len()));
    let is_widened = spans.iter_mut().fold(false, |grew, it| grew | it.widen());
    sort(spans, (0..attribute_count).map(|it| (it, true)));
    spans.dedup_by(|next, kept| kept.union(next).map(|union| *kept = union).is_some());
    // Widening can cause overlaps that the statement does not have.
    if spans.len() < count && !is_widened {
        let message = "Overlapping conditions with range keys are not supported in where clause";
        return Err(Error::validation(message));
    }
    Ok(is_widened)
}

fn single_key(spans: &[Span], key: &KeySchema) -> Option<Item> {
    let [span] = spans else { return None };
    let pairs = key.attributes().zip(&span.0);
    pairs.map(|((attribute, _), it)| Some((attribute.name.clone(), it.point()?.clone()))).collect()
}

/// Returns the terms of ORDER BY for the hash key and for the range key, without repetitions.
fn order_terms(select: &Select, key: &KeySchema) -> (Vec<Direction>, Vec<Direction>) {
    let mut terms: Vec<Direction> = Vec::new();
    for term in &select.order {
        if let Some(position) = key.attributes().position(|it| it.0.name == term.attribute)
            && terms.iter().all(|it| it.0 != position)
        {
            terms.push((position, !term.is_descending));
        }
    }
    terms.into_iter().partition(|it| it.0 < key.hash().len())
}

fn query(select: &Select, key: &KeySchema, mut spans: Vec<Span>) -> Result<Access> {
    let (hash, range) = (0..key.hash().len(), key.hash().len()..key.attributes().count());
    let (hash_terms, range_terms) = order_terms(select, key);
    let varies = |&position: &usize| {
        let mut points = spans.iter().map(|it| it.0[position].point());
        points.any(|it| it.is_none() || it != spans[0].0[position].point())
    };
    let is_unordered = |position| hash_terms.iter().all(|it| it.0 != position);
    if !range_terms.is_empty() && hash.clone().filter(varies).any(is_unordered) {
        return Err(Error::validation(
            "Must have hash key in ORDER BY clause when more than one hash key condition specified \
             in WHERE clause.",
        ));
    }
    let effective = || range_terms.iter().filter(|it| varies(&it.0));
    // If only the hash key is ordered, DynamoDB returns its items in descending order.
    let is_forward =
        effective().chain(&range_terms).next().map_or(hash_terms.is_empty(), |it| it.1);
    if effective().zip(range.clone().filter(varies)).any(|(term, it)| *term != (it, is_forward)) {
        return Err(Error::validation(
            "Range key attributes in ORDER BY clause must be in the order of the key schema, \
             without gaps and in one direction.",
        ));
    }
    let stored = hash.map(|it| (it, true)).chain(range.map(|it| (it, is_forward)));
    sort(&mut spans, hash_terms.iter().copied().chain(stored));
    Ok(Access::Query { ranges: spans.into_iter().map(Span::into_range).collect(), is_forward })
}
