//! Streams of the `Kv` service end when their token is revoked.

use super::node::NodeProcess;
use tonic::transport::Endpoint;
use tonic::{Code, Request};
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{PipeRequest, PutRequest, ScanRequest};
use treering_server::net::tokens::hash;

fn token_entry(secret: &str, keyspace: &str) -> String {
    let sha256 = hash(secret);
    format!(
        "[[token]]\nname = '{secret}'\nsha256 = '{sha256}'\nrights = 'write'\n\
         keyspaces = ['{keyspace}']\n"
    )
}

fn with_token<T>(secret: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {secret}").parse().unwrap());
    request
}

#[tokio::test]
async fn scans_and_pipes_end_when_their_permission_is_revoked() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let entries = ["kept", "removed", "narrowed"].map(|secret| token_entry(secret, "default"));
    std::fs::write(&file, entries.concat()).unwrap();
    let mut node = NodeProcess::new(&["--tokens", file.path().to_str().unwrap(), "--log", "info"]);
    let transcript = node.launch_in_background();
    transcript.expect_serving();
    let endpoint = Endpoint::from_shared(format!("http://{}", node.client_address)).unwrap();
    let channel = endpoint.initial_stream_window_size(64 << 10).connect().await.unwrap();
    let mut client = KvClient::new(channel);
    // Each entry fills a page, and there are more pages than a scan reads ahead.
    let entry_count = 8;
    for sort in 0..entry_count {
        let (sort, value) = (vec![sort].into(), vec![sort; 1 << 20].into());
        let put = PutRequest { key: "oak".into(), sort, value, ..PutRequest::default() };
        client.put(with_token("kept", put)).await.unwrap();
    }
    let mut scans = Vec::new();
    for secret in ["kept", "removed", "narrowed"] {
        let scan = ScanRequest { key: "oak".into(), ..ScanRequest::default() };
        scans.push(client.scan(with_token(secret, scan)).await.unwrap().into_inner());
    }
    let idle_request = with_token("removed", tokio_stream::pending::<PipeRequest>());
    let mut pipe = client.pipe(idle_request).await.unwrap().into_inner();

    std::fs::write(&file, token_entry("kept", "default") + &token_entry("narrowed", "other"))
        .unwrap();
    node.signal(libc::SIGHUP);
    transcript.expect("reloaded the token file");

    assert_eq!(pipe.message().await.unwrap_err().code(), Code::Unauthenticated);
    for (mut scan, expected) in
        scans.into_iter().zip([Code::Ok, Code::Unauthenticated, Code::PermissionDenied])
    {
        let mut count = 0;
        let code = loop {
            match scan.message().await {
                Ok(Some(page)) => count += page.entries.len(),
                Ok(None) => break Code::Ok,
                Err(status) => break status.code(),
            }
        };
        assert_eq!(code, expected);
        assert_eq!(count == usize::from(entry_count), code == Code::Ok, "{count} entries");
    }
}
