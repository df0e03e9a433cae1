//! Validation and parsing of the `log` setting.
//!
//! `tracing` reads any unknown word as a module name, so a misspelt level would disable the log.

use std::collections::BTreeMap;
use tracing_subscriber::filter::{LevelFilter, Targets};
use treering_dataplane::base::error::{Error, Result};

const DEFAULT_FILTER: &str = "info,openraft=error";

/// The crates of this program that can log.
const CRATES: [&str; 19] = [
    "treering_server",
    "treering_replication",
    "treering_lsm",
    "treering_archive",
    "treering_autoscaler",
    "treering_console",
    "treering_dataplane",
    "treering_dynamodb",
    "treering_meta",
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

/// Modules of `treering_server` in the releases, each with its current path. A module without a
/// row has moved with its parent.
const MOVED: [(&str, &str); 11] = [
    ("", "treering_dataplane"),
    ("::autoscale", "treering_autoscaler"),
    ("::console", "treering_console"),
    ("::meta", "treering_meta"),
    ("::meta::gossip", "treering_meta::group::gossip"),
    ("::meta::handle", "treering_meta::group::handle"),
    ("::meta::log", "treering_meta::storage::log"),
    ("::meta::proposals", "treering_meta::group::proposals"),
    ("::meta::resignation", "treering_meta::group::elections"),
    ("::serve::dynamodb", "treering_dataplane::dynamodb"),
    ("::serve::threads", "treering_dataplane::threads"),
];
const SERVER: &str = "treering_server";

/// Parses a filter. A directive for a module of the server also selects the code that has moved
/// from there to another crate, unless a directive names that code's current path.
pub(crate) fn parse(filter: &str) -> Result<Targets> {
    let targets = filter.parse::<Targets>().map_err(|it| Error::setting("log", it.to_string()))?;
    let (mut released, current): (Vec<_>, Vec<_>) =
        targets.iter().partition(|(path, _)| path.starts_with(SERVER) || SERVER.starts_with(path));
    // Filters match by prefix. The longest one applies, so it comes last and replaces the others.
    released.sort_by_key(|(path, _)| path.len());
    let mut aliases = BTreeMap::new();
    for (path, level) in released {
        for (module, new) in MOVED {
            let old = format!("{SERVER}{module}");
            if let Some(rest) = old.starts_with(path).then_some("").or(path.strip_prefix(&old)) {
                aliases.insert(format!("{new}{rest}"), level);
            }
        }
    }
    aliases.retain(|alias, _| !current.iter().any(|(path, _)| alias.starts_with(path)));
    Ok(targets.with_targets(aliases))
}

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
    use tracing::Level;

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
    fn every_crate_of_the_program_can_be_named() {
        for name in ["autoscaler", "console", "dataplane", "dynamodb", "meta"] {
            assert!(normalize(&format!("treering_{name}=debug")).is_ok(), "{name}");
        }
    }

    #[test]
    fn released_filters_select_the_same_code() {
        // Paths below `treering_server` in 0.3.0, and the current ones.
        let modules = [
            ("admission::connection", "treering_dataplane::admission::connection"),
            ("autoscale", "treering_autoscaler::runner"),
            ("console::chart", "treering_console::chart"),
            ("driver::corruption", "treering_dataplane::driver::corruption"),
            ("meta::gossip", "treering_meta::group::gossip"),
            ("meta::handle", "treering_meta::group::handle"),
            ("meta::leader", "treering_meta::leader"),
            ("meta::log", "treering_meta::storage::log"),
            ("meta::proposals", "treering_meta::group::proposals"),
            ("meta::recovery", "treering_meta::recovery"),
            ("meta::resignation", "treering_meta::group::elections"),
            ("net::links", "treering_dataplane::net::links"),
            ("net::tls", "treering_dataplane::net::tls"),
            ("node::watchdog", "treering_server::node::watchdog"),
            ("serve::threads", "treering_dataplane::threads"),
        ];
        let mut paths = vec!["treering".to_owned(), SERVER.to_owned()];
        for (old, _) in modules {
            let parent = old.split("::").next().unwrap();
            paths.extend([parent, old].map(|it| format!("{SERVER}::{it}")));
        }
        for (quiet, verbose) in paths.iter().flat_map(|one| paths.iter().map(move |it| (one, it))) {
            let filter = format!("info,{quiet}=off,{verbose}=debug");
            let (released, current) = (filter.parse::<Targets>().unwrap(), parse(&filter).unwrap());
            for (old, new) in modules {
                for level in [Level::INFO, Level::DEBUG] {
                    let expected = released.would_enable(&format!("{SERVER}::{old}"), &level);
                    assert_eq!(current.would_enable(new, &level), expected, "{filter}: {new}");
                }
            }
        }
    }

    #[test]
    fn current_paths_override_released_ones() {
        let filter = parse("treering_meta=warn,treering_server=debug").unwrap();
        assert!(!filter.would_enable("treering_meta::storage::log", &Level::INFO));
        assert!(filter.would_enable("treering_dataplane::net", &Level::DEBUG));
        assert!(!filter.would_enable("treering_lsm", &Level::ERROR));
    }

    #[test]
    fn blanks_and_empty_directives_are_dropped() {
        assert_eq!(normalize(" info, openraft = off,").unwrap(), "info,openraft=off");
        assert_eq!(normalize("").unwrap(), DEFAULT_FILTER);
    }
}
