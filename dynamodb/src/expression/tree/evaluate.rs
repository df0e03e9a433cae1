//! Evaluates conditions with bounded work. The cost is the product of the sizes of a condition and
//! of its items, so the limits on those sizes alone would let one request occupy a leader.

use super::condition::{Comparator, Condition, Operand, length};
use super::path::Path;
use crate::base::error::{Error, Result};
use crate::value::{Item, Value};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::iter::zip;

/// Enough to search a 400 KB string, or a list of 100,000 elements, in each of the 150 calls that
/// an expression can have.
const STEP_COUNT_MAX: usize = 1 << 24;
const COMPARED_BYTES_PER_STEP: usize = 32;
const SEARCHED_BYTES_PER_STEP: usize = 4;

/// The work of the conditions that share one limit. A step is about one comparison of two short
/// values. The count depends only on the conditions and the items.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) step_count: usize,
}

impl Condition {
    /// Evaluates the condition. Pass an empty item for an absent one. Fails if `work` exceeds its
    /// limit.
    pub(crate) fn holds(&self, item: &Item, work: &mut Work) -> Result<bool> {
        work.step()?;
        match self {
            Condition::Not(inner) => inner.holds(item, work).map(|it| !it),
            Condition::And(parts) => {
                any(parts, |part| part.holds(item, work).map(|it| !it)).map(|it| !it)
            }
            Condition::Or(parts) => any(parts, |part| part.holds(item, work)),
            predicate => work.test(predicate, item),
        }
    }
}

fn any<T>(parts: &[T], mut test: impl FnMut(&T) -> Result<bool>) -> Result<bool> {
    for part in parts {
        if test(part)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn text_bytes(value: &Value) -> usize {
    if matches!(value, Value::S(_) | Value::B(_)) { value.size() } else { 0 }
}

impl Work {
    /// Counts a step and checks the limit. The work between two calls is linear in their operands.
    fn step(&mut self) -> Result<()> {
        self.step_count += 1;
        if self.step_count <= STEP_COUNT_MAX {
            return Ok(());
        }
        Err(Error::validation(format!(
            "Evaluating the conditions takes more than {STEP_COUNT_MAX} steps; search or compare \
             large attributes less often, or use sets instead of lists"
        )))
    }

    fn count_comparison(&mut self, bytes: usize) {
        self.step_count += 1 + bytes / COMPARED_BYTES_PER_STEP;
    }

    fn count_search(&mut self, subject: &Value) {
        self.step_count += text_bytes(subject) / SEARCHED_BYTES_PER_STEP;
    }

    fn test(&mut self, predicate: &Condition, item: &Item) -> Result<bool> {
        Ok(match predicate {
            Condition::Compare(left, comparator, right) => {
                self.compare(*comparator, [left, right], item)
            }
            Condition::Between(subject, low, high) => {
                self.compare(Comparator::Ge, [subject, low], item)
                    && self.compare(Comparator::Le, [subject, high], item)
            }
            Condition::In(subject, choices) => {
                let Some(subject) = self.get(subject, item) else { return Ok(false) };
                any(choices, |choice| {
                    self.step()?;
                    Ok(self.get(choice, item).is_some_and(|it| self.equals(&subject, &it)))
                })?
            }
            Condition::Exists(path) => self.find(path, item).is_some(),
            Condition::HasType(subject, name) => self
                .get_both([subject, name], item)
                .is_some_and(|it| matches!(&*it[1], Value::S(name) if name == it[0].type_name())),
            Condition::BeginsWith(subject, prefix) => self
                .get_both([subject, prefix], item)
                .is_some_and(|it| self.begins_with(&it[0], &it[1])),
            Condition::Contains(subject, part) => {
                self.get_both([subject, part], item).is_some_and(|it| self.contains(&it[0], &it[1]))
            }
            Condition::Not(_) | Condition::And(_) | Condition::Or(_) => {
                unreachable!("it is not a predicate")
            }
        })
    }

    fn find<'a>(&mut self, path: &Path, item: &'a Item) -> Option<&'a Value> {
        for level in 0..=path.steps.len() {
            self.count_comparison(path.key_at(level).map_or(0, str::len));
        }
        path.get(item)
    }

    fn get<'a>(&mut self, operand: &'a Operand, item: &'a Item) -> Option<Cow<'a, Value>> {
        match operand {
            Operand::Path(path) => self.find(path, item).map(Cow::Borrowed),
            Operand::Value(value) => Some(Cow::Borrowed(value)),
            Operand::Size(path) => {
                let value = self.find(path, item)?;
                self.count_search(value);
                length(value).map(Cow::Owned)
            }
        }
    }

    fn get_both<'a>(
        &mut self,
        [left, right]: [&'a Operand; 2],
        item: &'a Item,
    ) -> Option<[Cow<'a, Value>; 2]> {
        Some([self.get(left, item)?, self.get(right, item)?])
    }

    /// Only `<>` holds if an operand is missing, or the types differ.
    fn compare(&mut self, comparator: Comparator, operands: [&Operand; 2], item: &Item) -> bool {
        let Some([left, right]) = self.get_both(operands, item) else {
            return comparator == Comparator::Ne;
        };
        let accepts = match comparator {
            Comparator::Eq => return self.equals(&left, &right),
            Comparator::Ne => return !self.equals(&left, &right),
            Comparator::Lt => Ordering::is_lt,
            Comparator::Le => Ordering::is_le,
            Comparator::Gt => Ordering::is_gt,
            Comparator::Ge => Ordering::is_ge,
        };
        self.count_comparison(text_bytes(&left).min(text_bytes(&right)));
        left.compare(&right).is_some_and(accepts)
    }

    /// Like `==`. It counts only the elements up to the first difference.
    fn equals(&mut self, left: &Value, right: &Value) -> bool {
        self.count_comparison(text_bytes(left).min(text_bytes(right)));
        match (left, right) {
            (Value::Ss(left), Value::Ss(right)) => self.equal_sets(left, right, String::len),
            (Value::Ns(left), Value::Ns(right)) => self.equal_sets(left, right, |_| 0),
            (Value::Bs(left), Value::Bs(right)) => self.equal_sets(left, right, Vec::len),
            (Value::L(left), Value::L(right)) => {
                left.len() == right.len() && zip(left, right).all(|it| self.equals(it.0, it.1))
            }
            (Value::M(left), Value::M(right)) => {
                left.len() == right.len()
                    && zip(left.iter(), right.iter()).all(|(left, right)| {
                        self.count_comparison(left.0.len());
                        left.0 == right.0 && self.equals(left.1, right.1)
                    })
            }
            _ => left == right,
        }
    }

    fn equal_sets<T: Eq>(&mut self, left: &[T], right: &[T], bytes: fn(&T) -> usize) -> bool {
        left.len() == right.len()
            && zip(left, right).all(|(left, right)| {
                self.count_comparison(bytes(left));
                left == right
            })
    }

    fn begins_with(&mut self, subject: &Value, prefix: &Value) -> bool {
        self.count_comparison(text_bytes(prefix));
        match (subject, prefix) {
            (Value::S(text), Value::S(prefix)) => text.starts_with(prefix),
            (Value::B(bytes), Value::B(prefix)) => bytes.starts_with(prefix),
            _ => false,
        }
    }

    fn contains(&mut self, subject: &Value, part: &Value) -> bool {
        self.count_search(subject);
        self.count_search(part);
        match (subject, part) {
            (Value::S(text), Value::S(part)) => text.contains(part),
            (Value::B(bytes), Value::B(part)) => memchr::memmem::find(bytes, part).is_some(),
            (Value::Ss(set), Value::S(member)) => set.binary_search(member).is_ok(),
            (Value::Ns(set), Value::N(member)) => set.binary_search(member).is_ok(),
            (Value::Bs(set), Value::B(member)) => set.binary_search(member).is_ok(),
            (Value::L(list), _) => list.iter().any(|it| self.equals(it, part)),
            _ => false,
        }
    }
}
