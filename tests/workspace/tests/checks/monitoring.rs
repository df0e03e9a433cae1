//! The alert rules and the dashboard in `deploy/monitoring` are valid, and match a real node.

use crate::process::Shell;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::process::Command;
use treering_workspace_tests::{read, repository};

fn read_deployed(name: &str) -> String {
    read(&repository().join("deploy/monitoring").join(name))
}

/// Returns the name and the text of each alert rule.
fn alerts() -> Vec<(String, String)> {
    let rules = read_deployed("alerts.yml");
    let alerts = rules.split("- alert: ").skip(1).map(|rule| rule.split_once('\n').unwrap());
    let alerts: Vec<_> = alerts.map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
    assert!(alerts.len() > 10, "only {} alerts found", alerts.len());
    alerts
}

/// Returns each query of the dashboard's panels and variables, with its legend.
fn dashboard_queries() -> Vec<(String, String)> {
    let dashboard: Value = serde_json::from_str(&read_deployed("dashboard.json")).unwrap();
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut queries = Vec::new();
    for panel in list(&dashboard["panels"]) {
        // A collapsed row contains its panels.
        let panels = list(&panel["panels"]).into_iter().chain([panel]);
        for target in panels.flat_map(|panel| list(&panel["targets"])) {
            let legend = target["legendFormat"].as_str().unwrap_or_default();
            queries.push((target["expr"].as_str().unwrap().to_owned(), legend.to_owned()));
        }
    }
    for variable in list(&dashboard["templating"]["list"]) {
        if let Some(arguments) = variable["query"].as_str().unwrap().strip_prefix("label_values(") {
            let (selector, label) = arguments.trim_end_matches(')').rsplit_once(", ").unwrap();
            queries.push((format!("count by ({label}) ({selector})"), String::new()));
        }
    }
    assert!(queries.len() > 30, "only {} queries found", queries.len());
    queries
}

/// Returns the word at the start of `text`.
fn word(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap()
}

/// Returns the texts that follow each occurrence of `marker`.
fn after<'a>(text: &'a str, marker: &'a str) -> impl Iterator<Item = &'a str> {
    text.match_indices(marker).map(move |(start, _)| &text[start + marker.len()..])
}

/// Returns the label names and values in the braces at the start of `text`, if there are any.
fn labels(text: &str) -> Vec<(&str, &str)> {
    let Some(text) = text.strip_prefix('{') else { return Vec::new() };
    let parts: Vec<&str> = text.split_once('}').unwrap().0.split('"').collect();
    let pairs = parts.chunks_exact(2);
    pairs.map(|pair| (word(pair[0].trim_start_matches([',', ' ', '\n'])), pair[1])).collect()
}

/// Returns the metrics, labels and label values that `query` uses and the metrics `page` lacks. The
/// query may include a legend or annotations. Regular expressions must be lists of literals.
fn missing(query: &str, page: &str) -> Vec<String> {
    let mut missing = Vec::new();
    // Prometheus adds these.
    let mut known = BTreeSet::from(["job", "instance"]);
    for selector in after(query, "treering_") {
        let name = format!("treering_{}", word(selector));
        let samples = page.lines().filter(|line| word(line) == name);
        let series: Vec<_> = samples.map(|line| labels(&line[name.len()..])).collect();
        if series.is_empty() {
            missing.push(name);
            continue;
        }
        known.extend(series.iter().flatten().map(|(label, _)| *label));
        for (label, values) in labels(&selector[word(selector).len()..]) {
            for value in values.split('|').filter(|_| !["job", "instance"].contains(&label)) {
                let is_variable = value.starts_with('$');
                let mut exported = series.iter().flatten();
                if !exported.any(|it| it.0 == label && (is_variable || it.1 == value)) {
                    missing.push(format!("{name}{{{label}={value}}}"));
                }
            }
        }
    }
    let grouped = after(query, " by (").flat_map(|it| it.split(')').next().unwrap().split(", "));
    let shown = after(query, "$labels.").chain(after(query, "{{")).map(word);
    let used = grouped.chain(shown).filter(|label| !label.is_empty());
    missing.extend(used.filter(|label| !known.contains(label)).map(str::to_owned));
    missing
}

/// Runs promtool in `deploy/monitoring` and asserts that it succeeds, unless it is not installed.
fn promtool(arguments: &[&str]) {
    let directory = repository().join("deploy/monitoring");
    let Ok(output) = Command::new("promtool").args(arguments).current_dir(directory).output()
    else {
        assert!(std::env::var_os("CI").is_none(), "promtool is not installed");
        return eprintln!("skipped: promtool is not installed");
    };
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}

#[test]
fn a_node_exports_everything_that_the_rules_and_the_dashboard_select() {
    let shell = Shell::new();
    shell.run("examples/cluster/start 1 && treering put oak 600");
    shell.run("treering keyspace create locks --engine raft --tablets 1");
    shell.run("treering archive start $FOREST/archive");
    shell.run("treering put oak 600 --keyspace locks && ! treering get oak --keyspace absent");
    let page = shell.get("/metrics");
    for sample in [r#"{reason="no_such_keyspace"} 1"#, r#"{reason="unavailable"} 0"#] {
        assert!(page.contains(&format!("\ntreering_call_errors_total{sample}\n")), "{page}");
    }
    for (one, other) in alerts().into_iter().chain(dashboard_queries()) {
        let query = format!("{one} {other}");
        assert_eq!(missing(&query, &page), [""; 0], "{query}");
    }
    let manual = read(&repository().join("docs/operating/monitoring.md"));
    // A histogram has no sample under its own name.
    let manual = manual.replace("`treering_call_seconds`", "treering_call_seconds_count");
    assert_eq!(missing(&manual, &page), [""; 0], "in docs/operating/monitoring.md");

    for (query, expected) in [
        ("rate(treering_call_errors[1m])", "treering_call_errors"),
        (r#"treering_engine_fault{kind=~"failed|lost"}"#, "treering_engine_fault{kind=lost}"),
        (r#"treering_nodes_down{keyspace=~"$k"}"#, "treering_nodes_down{keyspace=$k}"),
        ("sum by (job, rack) (treering_nodes_down)", "rack"),
        ("treering_nodes_down {{ $labels.rack }}", "rack"),
        ("treering_nodes_down {{rack}}", "rack"),
    ] {
        assert_eq!(missing(query, &page), [expected]);
    }
}

#[test]
fn every_alert_is_tested_and_documented() {
    let tests = read_deployed("alerts_test.yml");
    let manual = read(&repository().join("docs/operating/monitoring.md"));
    for (name, text) in alerts() {
        assert!(tests.contains(&format!("alertname=\"{name}\"")), "{name} has no test");
        let severity = word(after(&text, "severity: ").next().unwrap());
        assert!(manual.contains(&format!("| `{name}` | {severity} |")), "{name} is undocumented");
    }
}

#[test]
fn promtool_accepts_the_rules_and_their_tests() {
    promtool(&["check", "config", "prometheus.yml"]);
    promtool(&["check", "rules", "--lint-fatal", "alerts.yml"]);
    promtool(&["test", "rules", "alerts_test.yml"]);
}

#[test]
fn promtool_parses_every_dashboard_query() {
    let rules = dashboard_queries().into_iter().enumerate().map(|(index, (query, _))| {
        json!({"record": format!("query_{index}"), "expr": query.replace("$__rate_interval", "1m")})
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    // JSON is a subset of YAML.
    let groups = json!({"groups": [{"name": "dashboard", "rules": Vec::from_iter(rules)}]});
    serde_json::to_writer_pretty(&file, &groups).unwrap();
    promtool(&["check", "rules", file.path().to_str().unwrap()]);
}
