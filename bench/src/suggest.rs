//! "Did you mean" suggestions for misspelled flag and benchmark names.

/// Returns the name most similar to `input`, or `None` if no name is similar enough.
pub(crate) fn nearest<'a>(
    input: &str,
    names: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let score = |name: &str| strsim::jaro_winkler(input, name);
    let (score, name) = names
        .into_iter()
        .map(|name| (score(name), name))
        .max_by(|a, b| a.0.total_cmp(&b.0).then(b.1.cmp(a.1)))?;
    (score > 0.7).then_some(name)
}

/// Returns the last part of an error message: the suggestion with `prefix` prepended, or a pointer
/// to `--help`.
pub(crate) fn hint(suggestion: Option<&str>, prefix: &str) -> String {
    match suggestion {
        Some(name) => format!("did you mean {prefix}{name}?"),
        None => "see --help".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typo_suggests_nearest_name() {
        let names = ["fillseq", "fillrandom", "readseq", "readrandom", "seekrandom"];
        assert_eq!(nearest("fillramdom", names), Some("fillrandom"));
        assert_eq!(nearest("readsec", names), Some("readseq"));
        assert_eq!(nearest("xyzzy", names), None);
    }
}
