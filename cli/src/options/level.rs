//! The `--level` option.

use std::str::FromStr;
use treering_client::proto::Level;

/// A consistency level as the requests carry it: a named level or a number of replicas.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Consistency {
    pub(crate) level: Level,
    /// A number of replicas. If nonzero, it overrides `level`.
    pub(crate) replicas: u32,
}

impl FromStr for Consistency {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Consistency, Self::Err> {
        if let Ok(replicas @ 1..) = text.parse::<u8>() {
            return Ok(Consistency { level: Level::Unspecified, replicas: replicas.into() });
        }
        let name = text.to_ascii_uppercase().replace('-', "_");
        match Level::from_str_name(&format!("LEVEL_{name}")) {
            None | Some(Level::Unspecified) => Err(
                "use any, one, two, quorum, local-quorum, each-quorum, all, linearizable, or a \
                 number of replicas from 1 to 255",
            ),
            Some(level) => Ok(Consistency { level, replicas: 0 }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_names_in_any_case_or_replica_counts() {
        let parse = |text: &str| {
            text.parse()
                .map(|consistency: Consistency| (consistency.level, consistency.replicas))
                .ok()
        };
        for name in ["local-quorum", "LOCAL_QUORUM", "Local_Quorum"] {
            assert_eq!(parse(name), Some((Level::LocalQuorum, 0)));
        }
        assert_eq!(parse("4"), Some((Level::Unspecified, 4)));
        for invalid in ["0", "256", "-1", "", "most", "unspecified"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
