//! Derives from a condition the ranges of keys outside which it is false.

use super::keys::{attribute_of, comparison_of};
use crate::base::error::{Error, Result};
use crate::expression::{Comparator, Condition, Operand};
use crate::model::key::{KeyAttribute, KeyRange, KeySchema, RANGE_KEY_BYTES_MAX};
use crate::value::Value;
use std::cmp::Ordering;
use std::ops::Bound::{self, Excluded, Included, Unbounded};

const SPAN_COUNT_MAX: usize = 50;

/// Checks the type and size of a value for one of [`KeySchema::attributes`].
pub(super) type CheckValue = fn((&KeyAttribute, usize), &Value) -> Result<()>;

/// The values of one attribute between two bounds.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Interval {
    low: Bound<Value>,
    high: Bound<Value>,
}

impl Interval {
    const ALL: Interval = Interval { low: Unbounded, high: Unbounded };

    /// Returns the only value, if both bounds name it.
    pub(super) fn point(&self) -> Option<&Value> {
        match &self.low {
            Included(value) if self.low == self.high => Some(value),
            _ => None,
        }
    }

    pub(super) fn compare_start(&self, other: &Interval) -> Ordering {
        tightness(&self.low, &other.low, compare)
    }

    fn overlaps(&self, other: &Interval) -> bool {
        [(&self.low, &other.high), (&other.low, &self.high)].into_iter().all(|it| match it {
            (Included(a), Included(b)) => compare(a, b).is_le(),
            (Included(a) | Excluded(a), Included(b) | Excluded(b)) => compare(a, b).is_lt(),
            _ => true,
        })
    }

    /// Takes the tighter bound of each side if `wanted` is `Greater`, and else the looser one.
    fn combine(&self, other: &Interval, wanted: Ordering) -> Interval {
        let pick = |order| if order == wanted { self } else { other };
        Interval {
            low: pick(self.compare_start(other)).low.clone(),
            high: pick(tightness(&self.high, &other.high, |a, b| compare(b, a))).high.clone(),
        }
    }
}

/// A set of keys, with an interval for each of [`KeySchema::attributes`].
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Span(pub(super) Vec<Interval>);

impl Span {
    /// Applies [`Interval::combine`] to each attribute, if the spans overlap.
    fn combine(&self, other: &Span, wanted: Ordering) -> Option<Span> {
        let pairs = || self.0.iter().zip(&other.0);
        let overlaps = pairs().all(|(a, b)| a.overlaps(b));
        overlaps.then(|| Span(pairs().map(|(a, b)| a.combine(b, wanted)).collect()))
    }

    fn intersection(&self, other: &Span) -> Option<Span> {
        self.combine(other, Ordering::Greater)
    }

    /// Returns the union of two spans if they overlap. Each must be a single range of keys.
    pub(super) fn union(&self, other: &Span) -> Option<Span> {
        self.combine(other, Ordering::Less)
    }

    /// Makes the span contiguous in key order, and returns whether that has added keys.
    pub(super) fn widen(&mut self) -> bool {
        let later = self.0.iter_mut().skip_while(|it| it.point().is_some()).skip(1);
        later.fold(false, |grew, it| grew | (std::mem::replace(it, Interval::ALL) != Interval::ALL))
    }

    /// Returns the leading values of a contiguous span, and the range of the next attribute.
    pub(super) fn into_range(self) -> (Vec<Value>, KeyRange) {
        let leading = Vec::from_iter(self.0.iter().map_while(Interval::point).cloned());
        let Interval { low, high } = self.0.into_iter().nth(leading.len()).unwrap_or(Interval::ALL);
        (leading, KeyRange::Between(low, high))
    }
}

fn compare(left: &Value, right: &Value) -> Ordering {
    left.compare(right).expect("the values of a key attribute have one ordered type")
}

/// Orders two bounds of the same side. The greater one excludes more.
fn tightness(
    left: &Bound<Value>,
    right: &Bound<Value>,
    compare: fn(&Value, &Value) -> Ordering,
) -> Ordering {
    match (left, right) {
        (Included(a) | Excluded(a), Included(b) | Excluded(b)) => {
            compare(a, b).then(matches!(left, Excluded(_)).cmp(&matches!(right, Excluded(_))))
        }
        _ => (*left != Unbounded).cmp(&(*right != Unbounded)),
    }
}

/// Returns the upper bound of the range keys that start with `prefix`. It is a valid key itself.
fn prefix_end(prefix: &Value) -> Bound<Value> {
    let successor = match prefix {
        Value::S(text) if text.len() == RANGE_KEY_BYTES_MAX => return Included(prefix.clone()),
        Value::S(text) => text.char_indices().rev().find_map(|(start, last)| {
            Some(Value::S(format!("{}{}", &text[..start], (last..=char::MAX).nth(1)?)))
        }),
        Value::B(bytes) => {
            let last = bytes.iter().rposition(|it| *it < u8::MAX);
            last.map(|last| Value::B([&bytes[..last], &[bytes[last] + 1]].concat()))
        }
        _ => None,
    };
    successor.map_or(Unbounded, Excluded)
}

/// Returns the values that an `=` or an `IN` allows for the attribute `name`.
fn choices<'a>(condition: &'a Condition, name: &str) -> Option<Vec<&'a Value>> {
    match (condition, comparison_of(condition)) {
        (_, Some((tested, Comparator::Eq, value))) if tested == name => Some(vec![value]),
        (Condition::In(tested, members), _) if attribute_of(tested) == Some(name) => members
            .iter()
            .map(|it| if let Operand::Value(it) = it { Some(it) } else { None })
            .collect(),
        _ => None,
    }
}

/// Returns whether every span of `condition` has a single value for the attribute `name`.
pub(super) fn names_values(condition: &Condition, name: &str) -> bool {
    match condition {
        Condition::And(parts) => parts.iter().any(|it| names_values(it, name)),
        Condition::Or(parts) => parts.iter().all(|it| names_values(it, name)),
        _ => choices(condition, name).is_some(),
    }
}

/// Collects spans, and fails as soon as there are too many.
fn bounded(spans: &mut dyn Iterator<Item = Span>) -> Result<Vec<Span>> {
    let taken = spans.take(SPAN_COUNT_MAX).collect();
    match spans.next() {
        None => Ok(taken),
        Some(_) => Err(Error::validation("Too many decomposed read operations for a given query.")),
    }
}

pub(super) struct SpanFinder<'a> {
    pub(super) key: &'a KeySchema,
    pub(super) check: CheckValue,
    /// Set if the condition may be false within a span.
    pub(super) needs_filter: bool,
}

impl SpanFinder<'_> {
    /// Returns the spans of `condition`, which may overlap.
    pub(super) fn find(&mut self, condition: &Condition) -> Result<Vec<Span>> {
        match condition {
            Condition::And(parts) => parts.iter().try_fold(vec![self.all()], |left, part| {
                let right = self.find(part)?;
                bounded(
                    &mut left.iter().flat_map(|a| right.iter().filter_map(|b| a.intersection(b))),
                )
            }),
            Condition::Or(parts) => parts.iter().try_fold(Vec::new(), |mut spans, part| {
                spans.extend(self.find(part)?);
                match spans.contains(&self.all()) {
                    true => Ok(vec![self.all()]),
                    false => bounded(&mut spans.into_iter()),
                }
            }),
            _ => {
                let spans = self.of_test(condition)?;
                self.needs_filter |= spans.is_empty();
                if spans.is_empty() {
                    Ok(vec![self.all()])
                } else {
                    bounded(&mut spans.into_iter())
                }
            }
        }
    }

    /// Returns the exact spans of a test of a key attribute, and none for any other test.
    fn of_test(&self, test: &Condition) -> Result<Vec<Span>> {
        let mut spans = Vec::new();
        for (position, attribute) in self.key.attributes().enumerate() {
            for interval in self.intervals(test, attribute)? {
                let mut span = self.all();
                span.0[position] = interval;
                spans.push(span);
            }
        }
        Ok(spans)
    }

    fn all(&self) -> Span {
        Span(vec![Interval::ALL; self.key.attributes().count()])
    }

    /// Returns the values that `test` allows for a key attribute, if a query can select them.
    fn intervals(
        &self,
        test: &Condition,
        (attribute, bytes_max): (&KeyAttribute, usize),
    ) -> Result<Vec<Interval>> {
        let checked = |it: &Value| (self.check)((attribute, bytes_max), it).map(|()| it.clone());
        if let Some(values) = choices(test, &attribute.name) {
            let point = |it: Value| Interval { low: Included(it.clone()), high: Included(it) };
            return values.into_iter().map(|it| checked(it).map(point)).collect();
        }
        if self.key.hash().contains(attribute) {
            return Ok(Vec::new());
        }
        let is_range = |tested| attribute_of(tested) == Some(&attribute.name);
        let (low, high) = match (test, comparison_of(test).filter(|it| it.0 == attribute.name)) {
            (_, Some((_, Comparator::Lt, value))) => (Unbounded, Excluded(checked(value)?)),
            (_, Some((_, Comparator::Le, value))) => (Unbounded, Included(checked(value)?)),
            (_, Some((_, Comparator::Gt, value))) => (Excluded(checked(value)?), Unbounded),
            (_, Some((_, Comparator::Ge, value))) => (Included(checked(value)?), Unbounded),
            (Condition::Between(tested, Operand::Value(low), Operand::Value(high)), _)
                if is_range(tested) =>
            {
                (Included(checked(low)?), Included(checked(high)?))
            }
            (Condition::BeginsWith(tested, Operand::Value(prefix)), _) if is_range(tested) => {
                (Included(checked(prefix)?), prefix_end(prefix))
            }
            _ => return Ok(Vec::new()),
        };
        Ok(vec![Interval { low, high }])
    }
}
