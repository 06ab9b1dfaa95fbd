//! Watch tests, including comparisons with a real etcd.

use std::time::Duration;

use storage::Store;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    TestServer,
    differential::{Clients, Etcd},
};
use crate::pb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse, watch_request::RequestUnion,
};

/// A client's watch stream.
struct WatchClientStream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl WatchClientStream {
    /// Opens the stream with a first request, because etcd sends no response headers before one.
    async fn start(clients: &mut Clients, first: WatchCreateRequest) -> Self {
        let (requests, stream) = mpsc::channel(16);
        let first = WatchRequest { request_union: Some(RequestUnion::CreateRequest(first)) };
        requests.send(first).await.unwrap();
        let responses = clients.watch.watch(ReceiverStream::new(stream)).await.unwrap().into_inner();
        Self { requests, responses }
    }

    async fn send(&self, request: RequestUnion) {
        self.requests.send(WatchRequest { request_union: Some(request) }).await.unwrap();
    }

    async fn next(&mut self) -> WatchResponse {
        let mut response = timeout(Duration::from_secs(20), self.responses.message()).await.unwrap().unwrap().unwrap();
        if let Some(header) = &mut response.header {
            header.cluster_id = 0;
            header.member_id = 0;
            header.raft_term = 0;
        }
        response
    }

    /// Reads responses up to an event at `revision`, and merges them into one without a header.
    async fn events(&mut self, revision: i64) -> WatchResponse {
        let mut all = WatchResponse::default();
        loop {
            let response = self.next().await;
            let last = response.events.last().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
            all.watch_id = response.watch_id;
            all.events.extend(response.events);
            if last >= revision {
                return all;
            }
        }
    }
}

fn create(key: &'static str, end: &'static str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), range_end: end.into(), start_revision, ..WatchCreateRequest::default() }
}

async fn write(clients: &mut Clients) {
    for (key, value) in [("a", "1"), ("b", "1"), ("a", "2"), ("c", "1")] {
        let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        clients.kv.put(put).await.unwrap();
    }
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: false };
    clients.kv.delete_range(delete).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_create_progress_and_cancel_match_etcd() {
    test_support::require_tool!("etcdctl");
    let dir = tempfile::tempdir().unwrap();
    let coracle = TestServer::start_with_reserved(None).await;
    let mut coracle_clients = Clients::new(&coracle.channel().await);
    let mut etcd = Etcd::start(&dir.path().join("etcd")).await;
    let mut found = Vec::new();
    for clients in [&mut coracle_clients, &mut *etcd] {
        write(clients).await;
        let mut received = Vec::new();

        // Two valid watches, one with a client-chosen ID, followed by invalid ones.
        let mut watch_stream = WatchClientStream::start(clients, create("x", "", 0)).await;
        received.push(watch_stream.next().await);

        for request in [
            WatchCreateRequest { watch_id: 7, ..create("x", "z", 0) },
            WatchCreateRequest { watch_id: 7, ..create("y", "", 0) },
            create("z", "x", 0),
            create("x", "x", 0),
        ] {
            watch_stream.send(RequestUnion::CreateRequest(request)).await;
            received.push(watch_stream.next().await);
        }

        let put = PutRequest { key: "x".into(), value: "live".into(), ..PutRequest::default() };
        clients.kv.put(put).await.unwrap();

        let mut both = [watch_stream.next().await, watch_stream.next().await];
        both.sort_by_key(|response| response.watch_id);
        received.extend(both);
        watch_stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
        received.push(watch_stream.next().await);
        watch_stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 99 })).await;
        watch_stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 7 })).await;
        received.push(watch_stream.next().await);
        clients.kv.compact(CompactionRequest { revision: 5, physical: true }).await.unwrap();
        watch_stream.send(RequestUnion::CreateRequest(create("a", "z", 3))).await;
        received.push(watch_stream.next().await);
        received.push(watch_stream.next().await);
        found.push(received);
    }

    for (number, (actual, expected)) in found[0].iter().zip(&found[1]).enumerate() {
        assert_eq!(actual, expected, "response {number}");
    }
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_events_match_etcd() {
    test_support::require_tool!("etcdctl");
    let dir = tempfile::tempdir().unwrap();
    let coracle = TestServer::start_with_reserved(None).await;
    let mut coracle_clients = Clients::new(&coracle.channel().await);
    let mut etcd = Etcd::start(&dir.path().join("etcd")).await;

    let requests = [
        create("a", "", 2),
        create("a", "\0", 1),
        create("", "\0", 3),
        WatchCreateRequest { prev_kv: true, ..create("a", "c", 2) },
        WatchCreateRequest { prev_kv: true, filters: vec![0], ..create("\0", "\0", 2) },
        WatchCreateRequest { filters: vec![1], fragment: true, ..create("\0", "\0", 2) },
    ];

    let mut found = Vec::new();
    for clients in [&mut coracle_clients, &mut *etcd] {
        write(clients).await;
        let mut received = Vec::new();
        for request in &requests {
            let mut watch_stream = WatchClientStream::start(clients, request.clone()).await;
            assert!(watch_stream.next().await.created);
            let last = if request.filters == [1] { 5 } else { 6 };
            received.push(watch_stream.events(last).await);
        }
        found.push(received);
    }

    for (request, (actual, expected)) in requests.iter().zip(found[0].iter().zip(&found[1])) {
        assert_eq!(actual, expected, "{request:?}");
    }
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_notification_follows_all_events_it_covers() {
    let coracle = TestServer::start_with_reserved(None).await;
    let mut clients = Clients::new(&coracle.channel().await);
    let mut watch_stream = WatchClientStream::start(&mut clients, create("k", "", 0)).await;
    watch_stream.send(RequestUnion::CreateRequest(create("l", "", 0))).await;
    assert!(watch_stream.next().await.created && watch_stream.next().await.created);

    let mut writer = Clients::new(&coracle.channel().await);
    let writing = tokio::spawn(async move {
        for number in 0..500 {
            let key = if number % 2 == 0 { "k" } else { "l" };
            writer.kv.put(PutRequest { key: key.into(), ..PutRequest::default() }).await.unwrap();
        }
    });

    let mut last = 1;
    let mut notifications = 0;
    watch_stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;

    while last < 501 {
        let response = watch_stream.next().await;
        let revision = response.header.unwrap().revision;
        if response.watch_id == -1 {
            assert!(response.events.is_empty());
            last = revision;
            notifications += 1;
            watch_stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
        } else {
            let revisions = response.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
            assert!(
                revisions.min().unwrap() > last,
                "an event of {revision} came after the progress notification of {last}"
            );
        }
    }

    assert!(notifications > 1);
    writing.await.unwrap();
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_end_when_the_member_becomes_unavailable() {
    let coracle = TestServer::start().await;
    let mut clients = Clients::new(&coracle.channel().await);
    let mut watch_stream = WatchClientStream::start(&mut clients, create("k", "", 0)).await;
    assert!(watch_stream.next().await.created);
    // This is what losing contact with the leader does.
    coracle.store.serving().cancel();
    let ended =
        timeout(Duration::from_secs(20), watch_stream.responses.message()).await.expect("the stream ends").unwrap_err();
    assert_eq!((ended.code(), ended.message()), (tonic::Code::Unavailable, "etcdserver: no leader"));
    coracle.stop().await;
}
