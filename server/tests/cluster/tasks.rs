//! Tests the supervision of a node's background tasks.

use super::http::{get, metric};
use super::node::{NodeProcess, run, wait_until};
use std::collections::BTreeSet;
use tempfile::NamedTempFile;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

#[test]
fn metrics_show_every_task_and_its_last_error() {
    let mut node = NodeProcess::start(&["--provisioner", "none"]);
    let (_, text) = get(&node.client_address, "/metrics");
    let states = text.lines().filter_map(|it| it.strip_prefix("treering_task_state{task=\""));
    let names = states.map(|it| it.strip_suffix("\",state=\"running\"} 1").expect(it));
    let names = BTreeSet::from_iter(names);
    for name in ["accept-clients", "archive", "autoscaler", "metadata-raft", "sync", "watchdog"] {
        assert!(names.contains(name), "{name}: {names:?}");
    }
    let manual = include_str!("../../../docs/operating/monitoring.md");
    for name in names {
        assert!(manual.contains(&format!("`{name}`")), "the task {name} is undocumented");
    }

    let errors = "task_errors_total{task=\"autoscaler\"}";
    assert_eq!(metric(&node, errors), 0);
    node.cli_ok(&["autoscale", "on", "--min", "2", "--max", "3"]);
    wait_until("the autoscaler has reported an error", || metric(&node, errors) > 0);
    let (_, text) = get(&node.client_address, "/metrics");
    let sample = "treering_task_last_error{task=\"autoscaler\",error=\"the provisioner failed to";
    assert!(text.contains(sample), "{text}");
    assert_eq!(get(&node.client_address, "/readyz").0, 200);
    assert!(node.stop());
}

#[tokio::test]
#[cfg_attr(not(planted), ignore = "only tests/run builds the planted panic")]
async fn panic_of_a_task_makes_the_node_unready_and_stops_it() {
    let (tokens, token) = (NamedTempFile::new().unwrap(), run(&["token", "oak"]));
    std::fs::write(&tokens, &token.stdout).unwrap();
    let secret = String::from_utf8(token.stderr).unwrap();
    let secret = secret.split_whitespace().last().unwrap();
    let mut node = NodeProcess::new(&["--tokens", tokens.path().to_str().unwrap()]);
    node.environment.push(("TREERING_PANIC_ON_ERROR".into(), "credentials".into()));
    node.launch_capturing_errors();
    node.cli_ok(&["put", "oak", "600", "--token", secret]);
    let endpoint = Endpoint::from_shared(format!("http://{}", node.client_address)).unwrap();
    let mut health = HealthClient::new(endpoint.connect().await.unwrap());
    let mut statuses = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(statuses.message().await.unwrap().unwrap().status(), ServingStatus::Serving);

    std::fs::write(&tokens, "not TOML").unwrap();
    node.signal(libc::SIGHUP);
    assert_eq!(statuses.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    let errors = node.wait_for_failure();
    let failure = "the background task `credentials` panicked: planted panic";
    for line in [format!("ERROR {failure}; shutting down"), format!("treering: {failure}; restart")]
    {
        assert!(errors.contains(&line), "{errors}");
    }

    std::fs::write(&tokens, &token.stdout).unwrap();
    node.launch();
    assert_eq!(node.cli_ok(&["get", "oak", "--token", secret]).trim(), "600");
}
