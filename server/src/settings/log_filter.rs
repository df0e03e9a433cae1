//! Validation of the `log` setting.
//!
//! `tracing` reads any unknown word as a module name, so a misspelt level would disable the log.

use tracing_subscriber::filter::{LevelFilter, Targets};
use treering_dataplane::base::error::{Error, Result};

const DEFAULT_FILTER: &str = "info,openraft=error";

/// The crates of this program that can log.
const CRATES: [&str; 14] = [
    "treering_server",
    "treering_replication",
    "treering_lsm",
    "treering_archive",
    "openraft",
    "axum",
    "h2",
    "hyper_util",
    "rustls",
    "tokio",
    "tokio_util",
    "tonic",
    "tonic_health",
    "tower",
];

/// Returns the filter without blanks and empty directives, or the default if nothing remains.
///
/// Fails for a bare word that is neither a level nor a module of this program, and for a filter
/// that names only unknown modules.
pub(super) fn normalize(filter: &str) -> Result<String> {
    let invalid = |problem: String| {
        let remedy = "use off, error, warn, info, debug or trace, optionally with overrides as in \
                      info,treering_server=debug";
        Error::setting("log", format!("{problem}: {remedy}"))
    };
    let mut directives = Vec::new();
    let mut has_effect = false;
    for directive in filter.split(',').map(str::trim).filter(|it| !it.is_empty()) {
        match directive.split_once('=').map(|(module, level)| (module.trim(), level.trim())) {
            Some((module, level)) if is_level(level) => {
                has_effect |= is_known_module(module);
                directives.push(format!("{module}={level}"));
            }
            Some((_, level)) => return Err(invalid(format!("{level:?} is not a level"))),
            None if is_level(directive) || is_known_module(directive) => {
                has_effect = true;
                directives.push(directive.to_owned());
            }
            None => return Err(invalid(format!("{directive:?} is not a level or a module"))),
        }
    }
    if directives.is_empty() {
        return Ok(DEFAULT_FILTER.to_owned());
    }
    if !has_effect {
        return Err(invalid(format!("{filter:?} matches no module of this program")));
    }
    let normalized = directives.join(",");
    normalized.parse::<Targets>().map_err(|error| invalid(error.to_string()))?;
    Ok(normalized)
}

fn is_level(text: &str) -> bool {
    text.parse::<LevelFilter>().is_ok()
}

/// Returns true if `module` belongs to one of [`CRATES`]. Filters match by prefix, so `treering`
/// selects all Treering crates.
fn is_known_module(module: &str) -> bool {
    let name = module.split([':', '[']).next().unwrap_or_default();
    CRATES.iter().any(|known| known == &name || known.split('_').next() == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_are_rejected() {
        for filter in ["inof", "warning", "info,degub", "openraft=eror", "treerign=debug", "a=b=c"]
        {
            assert!(normalize(filter).is_err(), "{filter}");
        }
    }

    #[test]
    fn valid_filters_are_kept() {
        for filter in ["INFO", "off", "3", "treering", "openraft::core=debug", "warn,other=trace"] {
            assert_eq!(normalize(filter).unwrap(), filter);
        }
    }

    #[test]
    fn blanks_and_empty_directives_are_dropped() {
        assert_eq!(normalize(" info, openraft = off,").unwrap(), "info,openraft=off");
        assert_eq!(normalize("").unwrap(), DEFAULT_FILTER);
    }
}
