//! Tests the provisioner against a mock of the API server on loopback.

use super::api::{DIRECTORY_VARIABLE, RESPONSE_BYTES_MAX};
use super::*;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use std::sync::Arc;
use treering_dataplane::net::tls::Certificates;

const SET_PATH: &str = "/apis/apps/v1/namespaces/shop/statefulsets/db";
const CLAIM_PATH: &str = "/api/v1/namespaces/shop/persistentvolumeclaims/";

#[derive(Default)]
struct State {
    token: String,
    replicas: u64,
    version: u64,
    start: u64,
    address_pattern: Option<&'static str>,
    claims: Vec<&'static str>,
    /// The replica counts that another client sets, each just before an update arrives.
    concurrent_updates: Vec<u64>,
    /// If set, the response to every request.
    failure: Option<(u16, String)>,
}

impl State {
    fn respond(&mut self, route: &str, bearer: &str, body: &[u8]) -> (u16, String) {
        if let Some(failure) = &self.failure {
            return failure.clone();
        }
        let claim = route.strip_prefix(&format!("GET {CLAIM_PATH}"));
        let (code, object) = if bearer != format!("Bearer {}", self.token) {
            (401, json!({"message": "Unauthorized"}))
        } else if route == format!("GET {SET_PATH}") {
            (200, self.stateful_set())
        } else if route == format!("PUT {SET_PATH}/scale") {
            self.scale(&serde_json::from_slice(body).unwrap())
        } else if claim.is_some_and(|claim| self.claims.contains(&claim)) {
            (200, json!({}))
        } else {
            (404, json!({"message": "not found"}))
        };
        (code, object.to_string())
    }

    fn stateful_set(&self) -> Value {
        let mut set = json!({
            "metadata": {
                "name": "db", "namespace": "shop", "resourceVersion": self.version.to_string(),
            },
            "spec": {
                "replicas": self.replicas,
                "serviceName": "peers",
                "ordinals": {"start": self.start},
                "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
            },
        });
        if let Some(pattern) = self.address_pattern {
            set["metadata"]["annotations"] = json!({"treering/peer-address": pattern});
        }
        set
    }

    fn scale(&mut self, scale: &Value) -> (u16, Value) {
        if let Some(replicas) = self.concurrent_updates.pop() {
            (self.replicas, self.version) = (replicas, self.version + 1);
        }
        let precondition = scale["metadata"]["resourceVersion"].as_str();
        if precondition.is_some_and(|version| version != self.version.to_string()) {
            return (409, json!({"message": "the object has been modified"}));
        }
        self.replicas = scale["spec"]["replicas"].as_u64().unwrap();
        self.version += 1;
        (200, scale.clone())
    }
}

struct Mock {
    state: Arc<Mutex<State>>,
    directory: tempfile::TempDir,
    provisioner: Kubernetes,
}

fn certificate() -> rcgen::CertifiedKey<rcgen::KeyPair> {
    rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap()
}

impl Mock {
    async fn start() -> Mock {
        let directory = tempfile::tempdir().unwrap();
        let [ca, key, token] = ["ca.crt", "key", "token"].map(|it| directory.path().join(it));
        let certified = certificate();
        std::fs::write(&ca, certified.cert.pem()).unwrap();
        std::fs::write(&key, certified.signing_key.serialize_pem()).unwrap();
        std::fs::write(token, "first\n").unwrap();
        let acceptor = Certificates::load(&ca, &key, None).unwrap().acceptor();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = State { token: "first".to_owned(), replicas: 3, ..State::default() };
        let state = Arc::new(Mutex::new(state));
        let served_state = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = acceptor.accept(stream).await else { continue };
                let service = hyper::service::service_fn(|it| handle(&served_state, it));
                let builder = hyper::server::conn::http1::Builder::new();
                // The client closes the connection without a TLS shutdown.
                let _ = builder.serve_connection(TokioIo::new(stream), service).await;
            }
        });
        let environment = |name: &str| match name {
            "KUBERNETES_SERVICE_HOST" => Some("127.0.0.1".to_owned()),
            "KUBERNETES_SERVICE_PORT" => Some(port.to_string()),
            DIRECTORY_VARIABLE => Some(directory.path().display().to_string()),
            _ => None,
        };
        let provisioner = Kubernetes::new("shop/db", environment).unwrap();
        Mock { state, directory, provisioner }
    }

    fn replicas(&self) -> u64 {
        self.state.lock().replicas
    }
}

async fn handle(
    state: &Mutex<State>,
    request: Request<Incoming>,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let route = format!("{} {}", head.method, head.uri);
    let bearer = head.headers["authorization"].to_str().unwrap();
    let (code, text) = state.lock().respond(&route, bearer, &body);
    Ok(Response::builder().status(code).body(Full::from(text)).unwrap())
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, String>, part: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(part), "{error}");
}

#[tokio::test]
async fn pods_are_listed_with_their_peer_addresses() {
    let mock = Mock::start().await;
    let inventory = mock.provisioner.list().await.unwrap();
    let names: Vec<&str> = inventory.machines.iter().map(|it| &it.name[..]).collect();
    assert_eq!(names, ["db-0", "db-1", "db-2"]);
    assert_eq!(inventory.next.peer_address, "db-3.peers.shop.svc.cluster.local:4201");

    mock.state.lock().start = 10;
    mock.state.lock().address_pattern = Some("{pod}.example:9");
    let inventory = mock.provisioner.list().await.unwrap();
    assert_eq!(inventory.machines[0].peer_address, "db-10.example:9");
    assert_eq!(inventory.next.name, "db-13");

    mock.state.lock().address_pattern = Some("example:9");
    assert_fails(mock.provisioner.list().await, "use a pattern with {pod}");
}

#[tokio::test]
async fn verbs_are_idempotent_and_change_only_the_highest_ordinal() {
    let mock = Mock::start().await;
    for pod in ["db-3", "db-3", "db-0"] {
        mock.provisioner.add(pod).await.unwrap();
        assert_eq!(mock.replicas(), 4);
    }
    assert_fails(mock.provisioner.add("db-5").await, "the next pod is db-4");
    assert_fails(mock.provisioner.remove("db-2").await, "only its last pod, db-3");
    for pod in ["other-3", "db-03", "db", "db-+3"] {
        assert_fails(mock.provisioner.remove(pod).await, "is not the name of a pod");
    }
    for pod in ["db-3", "db-3", "db-9"] {
        mock.provisioner.remove(pod).await.unwrap();
        assert_eq!(mock.replicas(), 3);
    }
    mock.state.lock().replicas = 1;
    assert_fails(mock.provisioner.remove("db-0").await, "the only pod");
}

#[tokio::test]
async fn concurrent_change_is_not_overwritten() {
    let mock = Mock::start().await;
    mock.state.lock().concurrent_updates = vec![5];
    assert_fails(mock.provisioner.remove("db-2").await, "only its last pod, db-4");
    assert_eq!(mock.replicas(), 5);

    mock.state.lock().concurrent_updates = vec![5; 2];
    mock.provisioner.remove("db-4").await.unwrap();
    assert_eq!(mock.replicas(), 4);

    mock.state.lock().concurrent_updates = vec![4; UPDATE_ATTEMPT_COUNT as usize];
    assert_fails(mock.provisioner.add("db-4").await, "has been modified");
}

#[tokio::test]
async fn pod_is_not_added_while_its_old_claim_exists() {
    let mock = Mock::start().await;
    mock.state.lock().claims = vec!["data-db-3"];
    assert_fails(mock.provisioner.add("db-3").await, "kubectl delete pvc data-db-3");
    assert_eq!(mock.replicas(), 3);
    mock.state.lock().claims.clear();
    mock.provisioner.add("db-3").await.unwrap();
    assert_eq!(mock.replicas(), 4);
}

#[tokio::test]
async fn credentials_are_read_for_each_call() {
    let mock = Mock::start().await;
    let [token, ca] = ["token", "ca.crt"].map(|name| mock.directory.path().join(name));
    mock.state.lock().token = "second".to_owned();
    assert_fails(mock.provisioner.list().await, "was rejected");
    std::fs::write(&token, "second").unwrap();
    mock.provisioner.list().await.unwrap();
    std::fs::write(ca, certificate().cert.pem()).unwrap();
    assert_fails(mock.provisioner.list().await, "invalid peer certificate");
    std::fs::remove_file(token).unwrap();
    assert_fails(mock.provisioner.list().await, "cannot read the service account's token");
}

#[tokio::test]
async fn failures_name_their_cause() {
    let mock = Mock::start().await;
    for (code, body, part) in [
        (403, r#"{"message": "user \"x\" cannot get"}"#.to_owned(), "user \"x\" cannot get; the"),
        (404, r#"{"message": "no such set"}"#.to_owned(), "StatefulSet shop/db: no such set"),
        (503, "busy\n\x1b".to_owned(), r"503 Service Unavailable: busy\n\x1b"),
        (200, "{}".to_owned(), "invalid response"),
        (200, " ".repeat(RESPONSE_BYTES_MAX + 1), "length limit exceeded"),
    ] {
        mock.state.lock().failure = Some((code, body));
        assert_fails(mock.provisioner.list().await, part);
    }
}

#[test]
fn invalid_target_or_environment_is_rejected() {
    let open = |target| Kubernetes::new(target, |_| None).map(drop);
    for target in ["", "db", "shop/", "/db", "shop/db/scale", "shop/..", "Shop/db", "shop/db?x"] {
        assert_fails(open(target), "is not NAMESPACE/STATEFULSET");
    }
    assert_fails(open("shop/db"), "KUBERNETES_SERVICE_HOST is not set");
}
