//! The pages under `docs/reference` agree with the code.

use crate::process::Shell;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use treering_client::ErrorReason;
use treering_replication::cluster::ClusterVersion;
use treering_workspace_tests::{files, read, repository};

const MARKER: &str = "<!-- The rest of this page is generated from the code. -->\n";

/// Compares the generated part of a page with `text`, or rewrites it if `TREERING_UPDATE_DOCS` is
/// set.
pub(crate) fn assert_generated(page: &str, text: &str) {
    let path = repository().join(page);
    let current = read(&path);
    let (introduction, _) = current.split_once(MARKER).unwrap();
    let expected = format!("{introduction}{MARKER}\n{}\n", text.trim());
    if std::env::var_os("TREERING_UPDATE_DOCS").is_some() {
        return std::fs::write(path, expected).unwrap();
    }
    assert!(
        current == expected,
        "{page} is out of date; CONTRIBUTING.md explains how to regenerate it"
    );
}

fn create_dynamodb_table(shell: &Shell) {
    let key = json!([{"AttributeName": "k", "KeyType": "HASH"}]);
    let index =
        json!({"IndexName": "all", "KeySchema": key, "Projection": {"ProjectionType": "ALL"}});
    let table = json!({
        "TableName": "oaks",
        "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": key,
        "AttributeDefinitions": [{"AttributeName": "k", "AttributeType": "S"}],
        "GlobalSecondaryIndexes": [index],
    });
    let request = format!(
        "POST / HTTP/1.0\r\nX-Amz-Target: DynamoDB_20120810.CreateTable\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{table}",
        table.to_string().len()
    );
    shell.exchange(4220, &request);
}

#[test]
fn metrics_page_lists_what_a_node_exports() {
    let shell = Shell::new();
    shell.run("TREERING_DYNAMODB_LISTEN=$FOREST_HOST:4220 examples/cluster/start 1");
    shell.run("treering put oak 600");
    // The second attempt fails, which gives the error counter a sample.
    (0..2).for_each(|_| create_dynamodb_table(&shell));
    shell.run("treering keyspace create locks --engine raft --tablets 1");
    shell.run("treering archive start $FOREST/archive");
    // Some metrics have samples, and so labels, only while a peer is down.
    shell.run("examples/cluster/start 2");
    shell.run("kill -KILL $(cat $FOREST/node2.pid) && rm $FOREST/node2.pid");
    let mut responses = (0..600).map(|_| {
        std::thread::sleep(Duration::from_millis(100));
        shell.get("/metrics")
    });
    let has_samples = |it: &String| {
        ["down_seconds{", "unreachable{", "index_lag_seconds{"].iter().all(|name| it.contains(name))
    };
    let response = responses.find(has_samples).expect("some metrics never have samples");

    let described = |prefix: &'static str| -> BTreeMap<&str, &str> {
        response.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once(' ')).collect()
    };
    let (help, types) = (described("# HELP "), described("# TYPE "));
    assert!(help.len() > 20, "{response}");
    let mut table =
        "| Metric | Type | Labels | Description |\n| --- | --- | --- | --- |\n".to_owned();
    for (name, help) in help {
        let labels = response.lines().filter_map(|line| {
            let rest = line.strip_prefix(name)?;
            rest.trim_start_matches("_count").strip_prefix('{')
        });
        let labels = labels.flat_map(|labels| labels.split(','));
        let labels: BTreeSet<_> = labels.filter_map(|it| Some(it.split_once('=')?.0)).collect();
        let labels = Vec::from_iter(labels).join(", ");
        table += &format!("| `{name}` | {} | {labels} | {help} |\n", types[name]);
    }
    assert_generated("docs/reference/metrics.md", &table);
}

/// Evaluates an integer literal, or a left shift of one.
fn evaluate(expression: &str) -> u64 {
    let number = |text: &str| text.trim().replace(['_', ','], "").parse::<u64>().unwrap();
    let (base, shift) = expression.split_once("<<").unwrap_or((expression, "0"));
    number(base) << number(shift)
}

#[test]
fn limits_page_matches_the_constants() {
    let mut checked_count = 0;
    for row in read(&repository().join("docs/reference/limits.md")).lines() {
        let ["", item, limit, source, ""] = row.split('|').collect::<Vec<_>>()[..] else {
            continue;
        };
        let [_, name, _, directory, _] = source.split('`').collect::<Vec<_>>()[..] else {
            continue;
        };
        let sources: String =
            files(&repository().join(directory), &["rs"]).iter().map(|file| read(file)).collect();
        let definitions: Vec<_> = sources.split(&format!("const {name}: ")).skip(1).collect();
        assert_eq!(definitions.len(), 1, "definitions of {name} in {directory}");
        let expression = definitions[0].split(['=', ';']).nth(1).unwrap();

        let (figure, unit) = limit.trim().split_once(' ').unwrap_or((limit, ""));
        let power = ["KiB", "MiB", "GiB"].iter().position(|it| *it == unit).map_or(0, |i| i + 1);
        assert_eq!(evaluate(figure) << (10 * power), evaluate(expression), "{item}");
        checked_count += 1;
    }
    assert!(checked_count > 20, "only {checked_count} limits checked");
}

#[test]
fn errors_page_lists_every_error() {
    let reasons = (1..).map_while(|number| ErrorReason::try_from(number).ok());
    let mut names: Vec<&str> =
        reasons.map(|it| it.as_str_name().trim_start_matches("ERROR_REASON_")).collect();

    let source = read(&repository().join("lsm/src/base/error.rs"));
    let (_, variants) = source.split_once("pub enum Error {").unwrap();
    let variants = variants.lines().skip(1).take_while(|line| *line != "}");
    let variants = variants.filter_map(|line| line.strip_prefix("    "));
    let variants = variants.filter(|line| line.starts_with(char::is_uppercase));
    names.extend(variants.filter_map(|line| line.split([' ', ',', '(']).next()));
    assert!(names.len() > 20, "{names:?}");

    let page = read(&repository().join("docs/reference/errors.md"));
    names.retain(|name| !page.contains(&format!("`{name}`")));
    assert!(names.is_empty(), "missing from the page: {names:?}");

    let help = Shell::new().run("treering --help");
    let (_, exit_codes) = help.split_once("Exit codes").unwrap();
    let codes = exit_codes.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok());
    let codes: Vec<u8> = codes.collect();
    assert!(codes.len() > 5, "{exit_codes}");
    for code in codes {
        assert!(page.contains(&format!("| {code} |")), "exit code {code} is missing");
    }
}

#[test]
fn versions_page_lists_every_feature() {
    let mut text = "| Version | Adds |\n| --- | --- |\n".to_owned();
    for (earlier, version) in ClusterVersion::all().zip(ClusterVersion::all().skip(1)) {
        text += &format!("| {version} | {} |\n", version.additions_since(earlier).join("; "));
    }
    assert_generated("docs/reference/versions.md", &text);
}
