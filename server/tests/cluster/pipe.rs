//! Tests pipelined and batched calls: `Pipe`, `MultiGet` and the Rust client under high
//! concurrency.

use super::node::NodeProcess;
use super::three_nodes::block_on;
use futures_util::future::join_all;
use std::task::Poll;
use tonic::transport::Endpoint;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::multi_get_response::outcome::Outcome;
use treering_server::base::wire::v1::pipe_request::Operation;
use treering_server::base::wire::v1::{
    ErrorReason, GetRequest, KeyRef, MultiGetRequest, PipeRequest, PipeResponse, PutRequest,
    pipe_response,
};
use treering_server::client::{Client, Error, Mutation, Options};

const MESSAGE_BYTES_MAX: usize = 64 << 20;

#[test]
fn unknown_keyspace_does_not_block_later_requests() {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&["put", "oak", "600 years"]);
    block_on(async {
        let mut client =
            KvClient::connect(format!("http://{}", node.client_address)).await.unwrap();
        let get = |id, keyspace: &str| {
            let (key, keyspace) = ("oak".into(), keyspace.to_owned());
            let get = GetRequest { keyspace, key, ..GetRequest::default() };
            PipeRequest { id, operation: Some(Operation::Get(get)), extended_operation: None }
        };
        let requests = [get(1, "forest"), get(2, "forest"), get(3, "default")];
        let mut responses = client.pipe(tokio_stream::iter(requests)).await.unwrap().into_inner();
        let mut response_ids = Vec::new();
        while let Some(response) = responses.message().await.unwrap() {
            response_ids.push(response.id);
            match response.outcome.unwrap() {
                pipe_response::Outcome::Found(response) => assert_eq!(response.values.len(), 1),
                pipe_response::Outcome::Error(error) => {
                    assert_eq!(error.reason(), ErrorReason::NoSuchKeyspace);
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(response_ids[0], 3);
        assert_eq!(response_ids.len(), 3);
    });
}

#[test]
fn client_rejects_an_oversized_request_locally() {
    let node = NodeProcess::start(&[]);
    block_on(async {
        let options = Options { streams: 1, ..Options::default() };
        let client = Client::connect_with([node.client_address.clone()], options).await.unwrap();
        let keyspace = client.keyspace("default");
        let too_large =
            vec![Mutation { value: Some(vec![0; 8 << 20].into()), ..Mutation::default() }; 9];
        match keyspace.write("oak", too_large).await {
            Err(Error::TooLarge { bytes, bytes_max }) => {
                assert!(bytes > MESSAGE_BYTES_MAX && bytes_max <= MESSAGE_BYTES_MAX);
            }
            other => panic!("{other:?}"),
        }
        keyspace.put("oak", "600 years").await.unwrap();
    });
}

#[test]
#[ignore = "ci"]
fn multi_get_fails_only_the_keys_beyond_the_response_limit() {
    let node = NodeProcess::start(&[]);
    block_on(async {
        let client = KvClient::connect(format!("http://{}", node.client_address)).await.unwrap();
        let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
        let count = 40_u8;
        for number in 0..count {
            let (key, value) = (vec![number].into(), vec![number; 1 << 20].into());
            client.put(PutRequest { key, value, ..PutRequest::default() }).await.unwrap();
        }
        let keys =
            (0..count).map(|number| KeyRef { key: vec![number].into(), ..KeyRef::default() });
        let mut remaining: Vec<KeyRef> = keys.collect();
        let (mut found_count, mut call_count) = (0, 0);
        while !remaining.is_empty() {
            call_count += 1;
            let request = MultiGetRequest { keys: remaining.clone(), ..MultiGetRequest::default() };
            let outcomes = client.multi_get(request).await.unwrap().into_inner().outcomes;
            assert_eq!(outcomes.len(), remaining.len());
            let requested = std::mem::take(&mut remaining);
            for (key, outcome) in requested.into_iter().zip(outcomes) {
                match outcome.outcome.unwrap() {
                    Outcome::Found(response) => {
                        assert_eq!(response.values[0].value.len(), 1 << 20);
                        found_count += 1;
                    }
                    Outcome::Error(error) => {
                        assert_eq!(error.reason(), ErrorReason::Overloaded, "{error:?}");
                        remaining.push(key);
                    }
                }
            }
        }
        assert_eq!((found_count, call_count), (count, 2));
    });
}

#[test]
fn fast_sender_is_throttled_instead_of_disconnected() {
    // Regression test: the HTTP/2 library closes a connection that has thousands of unread small
    // frames, so flow control must block the client first.
    let node = NodeProcess::start(&[]);
    block_on(async {
        let endpoint = Endpoint::from_shared(format!("http://{}", node.client_address)).unwrap();
        // A small window soon blocks the responses, and the node then stops reading requests.
        let endpoint = endpoint.initial_stream_window_size(65_535);
        let mut client = KvClient::new(endpoint.connect().await.unwrap());
        let count = 20_000;
        let mut request_id = 0;
        let mut is_ready = false;
        let (done_sender, done_receiver) = tokio::sync::oneshot::channel::<()>();
        let mut done_sender = Some(done_sender);
        // Yield between messages, so that each gets its own frame, as with clients in other
        // languages.
        let requests = futures_util::stream::poll_fn(move |context| {
            is_ready = !is_ready;
            if !is_ready {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            request_id += 1;
            if request_id > count {
                drop(done_sender.take());
                return Poll::Ready(None);
            }
            let get = GetRequest { key: "oak".into(), ..GetRequest::default() };
            let operation = Some(Operation::Get(get));
            Poll::Ready(Some(PipeRequest { id: request_id, operation, extended_operation: None }))
        });
        let mut responses = client.pipe(requests).await.unwrap().into_inner();
        // Read no response until all requests have been sent or the connection has closed. In both
        // cases the sender is dropped without a message.
        assert!(done_receiver.await.is_err());
        let mut response_count = 0;
        while responses.message().await.unwrap().is_some() {
            response_count += 1;
        }
        assert_eq!(response_count, count);
    });
}

#[test]
fn thousands_of_concurrent_first_reads_succeed() {
    // Regression test: concurrent operations must share one route lookup, instead of each making
    // its own call on the same connection.
    let node = NodeProcess::start(&[]);
    block_on(async {
        let client = Client::connect([node.client_address.clone()]).await.unwrap();
        let keyspace = client.keyspace("default");
        let results = join_all((0..6000).map(|number| keyspace.get(format!("{number}")))).await;
        assert!(results.into_iter().all(|results| results.unwrap().value().is_none()));
    });
}

#[test]
fn malformed_message_fails_the_stream_after_earlier_responses() {
    /// A `PipeRequest` whose `put` field can hold arbitrary bytes.
    #[derive(prost::Message)]
    struct RawPipeRequest {
        #[prost(bytes = "vec", tag = "3")]
        put: Vec<u8>,
    }

    let node = NodeProcess::start(&[]);
    block_on(async {
        let endpoint = Endpoint::from_shared(format!("http://{}", node.client_address)).unwrap();
        let mut client = tonic::client::Grpc::new(endpoint.connect().await.unwrap());
        let put = PutRequest { key: "oak".into(), ..PutRequest::default() };
        let requests =
            [prost::Message::encode_to_vec(&put), vec![0xff]].map(|put| RawPipeRequest { put });
        let requests = tonic::Request::new(tokio_stream::iter(requests));
        let codec = tonic_prost::ProstCodec::<RawPipeRequest, PipeResponse>::default();
        client.ready().await.unwrap();
        let responses = client.streaming(requests, "/treering.v1.Kv/Pipe".parse().unwrap(), codec);
        let mut responses = responses.await.unwrap().into_inner();
        let first = responses.message().await.unwrap().unwrap();
        assert!(matches!(first.outcome, Some(pipe_response::Outcome::Written(_))));
        assert!(responses.message().await.unwrap_err().message().contains("failed to decode"));
    });
}

#[test]
fn batched_reads_each_get_their_own_response() {
    let node = NodeProcess::start(&[]);
    node.cli_ok(&["keyspace", "create", "forest"]);
    block_on(async {
        let client = Client::connect([node.client_address.clone()]).await.unwrap();
        let keyspaces = ["default", "forest"].map(|name| client.keyspace(name));
        // Alternate between two keyspaces. Some keys are missing, and some values are too large for
        // the server's fast path for reads from memory. The others fill several of its buffers.
        let locate = |number: usize| (&keyspaces[number / 3 % 2], format!("{number}"));
        let value = |number: usize| {
            (!number.is_multiple_of(7)).then(|| vec![number as u8; number % 100 * 200])
        };
        let puts = (0..600)
            .filter_map(|number| Some(locate(number).0.put(locate(number).1, value(number)?)));
        assert!(join_all(puts).await.iter().all(Result::is_ok));
        let found = join_all((0..600).map(locate).map(|(keyspace, key)| keyspace.get(key))).await;
        for (number, found) in found.iter().enumerate() {
            assert!(found.as_ref().unwrap().value() == value(number).as_deref(), "{number}");
        }
        // The causal context of a batched read is valid for replacing its value.
        keyspaces[0].replace("1", found[1].as_ref().unwrap(), "new").await.unwrap();
        assert_eq!(keyspaces[0].get("1").await.unwrap().values().len(), 1);
    });
}

#[test]
fn burst_of_reads_writes_and_invalid_requests_gets_matching_responses() {
    let node = NodeProcess::start(&[]);
    // Linearizable reads pass the state machine, and their responses fill several buffers.
    node.cli_ok(&["keyspace", "create", "forest", "--engine", "raft", "--tablets", "1"]);
    block_on(async {
        let options = Options { streams: 1, ..Options::default() };
        let client = Client::connect_with([&node.client_address], options).await.unwrap();
        let forest = client.keyspace("forest");
        let value = |number: usize| vec![number as u8; 1800 + number];
        let puts = join_all((0..300).map(|it| forest.put(format!("{it}"), value(it)))).await;
        assert!(puts.iter().all(Result::is_ok));
        let operate = async |number: usize| match (number % 100, format!("{number}")) {
            (97, key) => assert!(forest.put(key, "new").await.is_ok()),
            (98, key) => assert!(forest.put(key.repeat(20_000), "new").await.is_err()),
            (99, key) => assert!(forest.delete(key).await.is_ok()),
            (_, key) => assert!(forest.get(key).await.unwrap().value() == Some(&value(number))),
        };
        join_all((0..300).map(operate)).await;
        assert_eq!(forest.get("197").await.unwrap().value(), Some(&b"new"[..]));
        assert_eq!(forest.get("199").await.unwrap().value(), None);
    });
}
