//! Merge operators, which update a value without reading it first.
//!
//! A merge writes an *operand*. The key's value is the result of applying all later operands to the
//! most recent put. Reads compute it until a flush or compaction processes the put and the operands
//! together and stores the result. In the meantime, the memtable caches the results of long operand
//! chains. The design follows RocksDB ("Merge Operator", 2013): `merge` corresponds to its full
//! merge and `combine` to its partial merge.
//!
//! ```text
//!   put k 5 | merge k +1 | merge k +2        get k = merge(k, Some(5), [+1, +2]) = 8
//!             └── combine: merge k +3 ──┘    get k = merge(k, Some(5), [+3])     = 8
//! ```

mod append;
mod counter;
mod set_union;

pub use append::Append;
pub use counter::Counter;
pub use set_union::SetUnion;

use crate::base::error::{Error, Result};
use crate::base::limits::VALUE_BYTES_MAX;
use crate::base::perf;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// Defines how the operands written by [`Keyspace::merge`](crate::Keyspace::merge) are applied to a
/// key's value.
///
/// To use a custom operator, register it in
/// [`Options::merge_operators`](crate::Options::merge_operators) and put its name in
/// [`KeyspaceOptions::merge_operator`](crate::KeyspaceOptions::merge_operator). [`Counter`],
/// [`Append`] and [`SetUnion`] are built in and need no registration.
///
/// Reads, flushes and compactions call the operator concurrently from several threads, and so do
/// some writes to keys that have many operands. Its methods must be deterministic. Applying the
/// operands in several calls to `merge` must give the same value as applying them in one.
///
/// If `merge` returns an error or panics, reading the key fails with [`Error::Merge`]. Flushes and
/// compactions keep the operands in that case, so no data is lost.
pub trait MergeOperator: fmt::Debug + Send + Sync {
    /// Returns the operator's name, which is stored in the manifest of a database that uses it.
    ///
    /// The database can then be opened only if an operator with this name is available. Change the
    /// name whenever the meaning of the operands changes.
    fn name(&self) -> &str;

    /// Applies `operands`, oldest first, to `existing` and returns the new value. `existing` is
    /// `None` if the key had no value before the first operand.
    ///
    /// The result must not be longer than
    /// [`limits::VALUE_BYTES_MAX`](crate::limits::VALUE_BYTES_MAX).
    ///
    /// # Errors
    /// Returns a message that describes the problem, such as a malformed value or operand. Readers
    /// receive it in [`Error::Merge`].
    fn merge(
        &self,
        key: &[u8],
        existing: Option<&[u8]>,
        operands: &[&[u8]],
    ) -> std::result::Result<Vec<u8>, String>;

    /// Combines `operands`, oldest first, into a single equivalent operand (a partial merge).
    ///
    /// For every existing value, applying the result must have the same effect as applying
    /// `operands` in order. Returns `None` if the operands cannot be combined, as the default
    /// implementation always does. Implementing this method keeps operands from accumulating while
    /// the key's base value is in a deeper level.
    fn combine(&self, key: &[u8], operands: &[&[u8]]) -> Option<Vec<u8>> {
        let _unused = (key, operands);
        None
    }
}

/// The merge operators available to a database, indexed by name.
#[derive(Clone, Debug)]
pub struct MergeOperators {
    list: Vec<Arc<dyn MergeOperator>>,
}

impl Default for MergeOperators {
    fn default() -> Self {
        MergeOperators { list: vec![Arc::new(Counter), Arc::new(Append), Arc::new(SetUnion)] }
    }
}

impl MergeOperators {
    /// Creates a registry of the built-in operators and `custom`.
    ///
    /// # Errors
    /// Returns [`Error::InvalidOption`] if a name is empty or duplicated.
    pub fn with_custom(custom: &[Arc<dyn MergeOperator>]) -> Result<MergeOperators> {
        let mut operators = MergeOperators::default();
        for operator in custom {
            let name = operator.name();
            if name.is_empty() || operators.list.iter().any(|existing| existing.name() == name) {
                let detail = format!(
                    "operator name {name:?} is empty or already in use; give each operator a \
                     unique, non-empty name"
                );
                return Err(Error::invalid_option("merge_operators", detail));
            }
            operators.list.push(Arc::clone(operator));
        }
        Ok(operators)
    }

    /// Returns the operator called `name`, or `None` if `name` is `None`.
    ///
    /// # Errors
    /// Returns [`Error::InvalidOption`] if no operator has that name.
    pub fn find(&self, name: Option<&str>) -> Result<Option<Arc<dyn MergeOperator>>> {
        let Some(name) = name else { return Ok(None) };
        let registered = self.list.iter().find(|operator| operator.name() == name);
        registered.cloned().map(Some).ok_or_else(|| {
            let known_names: Vec<&str> = self.list.iter().map(|operator| operator.name()).collect();
            let detail = format!(
                "a keyspace requires the merge operator {name:?}, which is not registered; add it \
                 to Options::merge_operators (available: {})",
                known_names.join(", ")
            );
            Error::invalid_option("merge_operators", detail)
        })
    }
}

/// Applies `operands`, oldest first, to `existing` and returns the value of `key`.
///
/// # Errors
/// Returns [`Error::Merge`] if there is no operator, or if it fails, panics or returns an oversized
/// value.
pub fn full_merge(
    operator: Option<&dyn MergeOperator>,
    key: &[u8],
    existing: Option<&[u8]>,
    operands: &[&[u8]],
) -> Result<Vec<u8>> {
    let merge_error = |operator: &str, detail: String| {
        Err(Error::Merge { operator: operator.to_owned(), key: key.to_vec(), detail })
    };
    let Some(operator) = operator else {
        return merge_error("none", "the keyspace has no merge operator".to_owned());
    };
    perf::count(|counts| counts.merge_operands_applied += operands.len() as u64);
    match catch_unwind(AssertUnwindSafe(|| operator.merge(key, existing, operands))) {
        Ok(Ok(value)) if value.len() > VALUE_BYTES_MAX => {
            let detail = format!(
                "the merged value of {} bytes exceeds the limit of {VALUE_BYTES_MAX} bytes",
                value.len()
            );
            merge_error(operator.name(), detail)
        }
        Ok(Ok(value)) => Ok(value),
        Ok(Err(detail)) => merge_error(operator.name(), detail),
        Err(_) => merge_error(operator.name(), "the operator panicked".to_owned()),
    }
}

/// Combines `operands`, oldest first, into one. Returns `None` if the operator cannot combine them,
/// panics or returns an oversized operand.
pub fn partial_merge(
    operator: &dyn MergeOperator,
    key: &[u8],
    operands: &[&[u8]],
) -> Option<Vec<u8>> {
    let combined = catch_unwind(AssertUnwindSafe(|| operator.combine(key, operands))).ok()?;
    combined.filter(|operand| operand.len() <= VALUE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct PanickingOperator;
    impl MergeOperator for PanickingOperator {
        fn name(&self) -> &str {
            "bad"
        }
        fn merge(
            &self,
            _: &[u8],
            _: Option<&[u8]>,
            _: &[&[u8]],
        ) -> std::result::Result<Vec<u8>, String> {
            panic!("deliberate panic")
        }
    }

    #[test]
    fn operators_are_found_by_name_and_panics_become_errors() {
        let operators = MergeOperators::with_custom(&[Arc::new(PanickingOperator)]).unwrap();
        assert!(operators.find(None).unwrap().is_none());
        assert_eq!(operators.find(Some("append")).unwrap().unwrap().name(), "append");
        let missing = operators.find(Some("missing")).unwrap_err().to_string();
        assert!(
            missing.contains("\"missing\"") && missing.contains("counter, append"),
            "{missing}"
        );
        assert!(
            MergeOperators::with_custom(&[
                Arc::new(PanickingOperator),
                Arc::new(PanickingOperator)
            ])
            .is_err()
        );
        assert!(MergeOperators::with_custom(&[Arc::new(Counter)]).is_err());
        let panicking = operators.find(Some("bad")).unwrap();
        let error = full_merge(panicking.as_deref(), b"k", None, &[b"x"]).unwrap_err();
        assert!(
            matches!(error, Error::Merge { ref detail, .. } if detail == "the operator panicked")
        );
        assert!(full_merge(None, b"k", None, &[b"x"]).is_err());
        assert_eq!(partial_merge(&PanickingOperator, b"k", &[b"x"]), None);
    }
}
