//! The key-value client against a scripted agent. The `keyvalue` crate tests it against the real service.

use guest_data_client::keyvalue::{Client, Error};
use keyvalue_proto::{Action, Operation, Output, Reply, Request, Results, Session, VALUE_BYTES_MAX};
use prost::Message;
use runtime_ipc::{
    restricted::DirectConnector,
    rpc::{AGENT_SOCKET, Peer},
};

use super::*;

const SESSION: Session = Session { id: 7, sequence: 1, since: 3 };

struct Fixture {
    client: Client,
    requests: Arc<Mutex<Vec<Request>>>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Starts an agent that sends `replies` in order, and then repeats the last.
    fn new(replies: &[Reply]) -> Self {
        Self::with_results(replies.iter().cloned().map(Ok).collect())
    }

    fn with_results(replies: Vec<Result<Reply, CutOff>>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(AGENT_SOCKET);
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = requests.clone();
        let relay = move |RelayKeyValue { request }| {
            let mut log = log.lock();
            let reply = replies[log.len().min(replies.len() - 1)].clone();
            log.push(Request::decode(request).unwrap());
            std::future::ready(reply.map(Reply::into_response))
        };

        let (server, serving) = Server::bind(Peer::Agent, &path).unwrap();
        serve(&server, relay);
        tokio::spawn(serving);
        Self { client: key_value_client(DirectConnector::shared(dir.path()), "team"), requests, _dir: dir }
    }

    async fn increment(&self) -> Result<Output, Error> {
        self.client.execute(Operation::new("default", "n", Action::Increment(1))).await
    }

    fn sessions(&self) -> Vec<Option<Session>> {
        self.requests.lock().iter().map(|request| request.session).collect()
    }
}

fn results(numbers: &[i64]) -> Reply {
    let outcomes = numbers.iter().map(|number| Output::Number(*number).into()).collect();
    Reply::Results(Results { outcomes, revision: 9 })
}

fn unavailable() -> Reply {
    Reply::Unavailable("no leader".to_owned())
}

#[tokio::test]
async fn retry_keeps_the_sequence_number_and_the_next_batch_advances_it() {
    let fixture = Fixture::new(&[Reply::NewSession(SESSION), unavailable(), Reply::Throttled(1), results(&[1])]);
    assert_eq!(fixture.increment().await, Ok(Output::Number(1)));
    fixture.increment().await.unwrap();

    let next = Session { id: 7, sequence: 2, since: 9 };
    assert_eq!(fixture.sessions(), [None, Some(SESSION), Some(SESSION), Some(SESSION), Some(next)]);
}

#[tokio::test]
async fn queue_outlives_the_runtime_of_its_task_and_starts_a_new_session() {
    let fixture = Fixture::new(&[Reply::NewSession(SESSION), results(&[1])]);
    fixture.increment().await.unwrap();

    let other = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    {
        let _context = other.enter();
        assert!(futures::FutureExt::now_or_never(fixture.increment()).is_none());
    }
    other.shutdown_background();

    let output = tokio::time::timeout(Duration::from_secs(60), fixture.increment()).await;
    assert_eq!(output.expect("the queue is drained"), Ok(Output::Number(1)));
    assert_eq!(fixture.sessions(), [None, Some(SESSION), None]);
}

#[tokio::test]
async fn concurrent_operations_share_a_batch() {
    let fixture = Fixture::new(&[results(&[1, 2, 3])]);
    let outputs = tokio::join!(fixture.increment(), fixture.increment(), fixture.increment());
    assert_eq!(outputs, (Ok(Output::Number(1)), Ok(Output::Number(2)), Ok(Output::Number(3))));
    assert_eq!(fixture.requests.lock().len(), 1);
}

#[tokio::test]
async fn write_in_doubt_is_not_repeated_in_a_new_session() {
    let renewed = Reply::NewSession(Session { id: 8, ..SESSION });
    let fixture = Fixture::new(&[Reply::NewSession(SESSION), unavailable(), renewed, results(&[1])]);
    assert!(matches!(fixture.increment().await, Err(Error::UnknownOutcome(_))));
    assert_eq!(fixture.requests.lock().len(), 3);
}

#[tokio::test]
async fn largest_message_fits_into_a_frame_in_both_directions() {
    let dir = tempfile::tempdir().unwrap();
    let (server, serving) = Server::bind(Peer::Agent, &dir.path().join(AGENT_SOCKET)).unwrap();
    serve(&server, |RelayKeyValue { request }| std::future::ready(Ok(request)));
    tokio::spawn(serving);

    // The namespace takes 6 bytes, and the padding's tag and length take 5.
    let namespace_uid = "u".repeat(keyvalue_proto::MESSAGE_BYTES_MAX - 11);
    let request = Request { namespace: "team".to_owned(), namespace_uid, ..Request::default() };
    let call = RelayKeyValue { request: request.encode_to_vec().into() };
    assert_eq!(call.request.len(), keyvalue_proto::MESSAGE_BYTES_MAX);

    let client = PooledClient::new(DirectConnector::shared(dir.path()), "team");
    for connection in ["new", "reused"] {
        assert!(client.call(&call).await.unwrap().response == call.request, "{connection}");
    }
}

#[tokio::test]
async fn oversized_value_is_rejected_without_a_request() {
    let fixture = Fixture::new(&[unavailable()]);
    let set = Operation::new("default", "k", Action::Set(vec![0; VALUE_BYTES_MAX + 1].into()));
    let error = fixture.client.execute(set).await.unwrap_err();
    assert_eq!(error.to_string(), "the value has 1048577 bytes, the limit is 1048576");
    assert!(fixture.requests.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn missing_agent_is_reported_as_unavailable() {
    let dir = tempfile::tempdir().unwrap();
    let client = key_value_client(DirectConnector::shared(dir.path()), "team");
    let error = client.execute(Operation::new("default", "n", Action::Increment(1))).await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable(cause) if cause.contains("connect to the agent")), "{error}");
}

#[tokio::test]
async fn cut_off_node_fails_a_write_without_a_retry_and_recovers() {
    let fixture = Fixture::with_results(vec![Ok(Reply::NewSession(SESSION)), Err(CutOff), Ok(results(&[1]))]);
    assert_eq!(fixture.increment().await, Err(Error::Unavailable(CutOff.to_string())));

    tokio::time::sleep(CUT_OFF_TTL).await;
    assert_eq!(fixture.increment().await, Ok(Output::Number(1)));
}

#[tokio::test]
async fn write_that_was_sent_before_the_node_was_cut_off_has_an_unknown_outcome() {
    let fixture = Fixture::with_results(vec![Ok(Reply::NewSession(SESSION)), Ok(unavailable()), Err(CutOff)]);
    assert_eq!(fixture.increment().await, Err(Error::UnknownOutcome(Error::Unavailable(CutOff.to_string()).into())));
}

#[tokio::test]
async fn retry_loop_on_a_cut_off_node_rarely_calls_the_agent() {
    let fixture = Fixture::with_results(vec![Err(CutOff)]);
    let started = Instant::now();
    for _ in 0..1000 {
        assert!(matches!(fixture.increment().await, Err(Error::Unavailable(_))));
    }
    let calls = fixture.requests.lock().len() as u128;
    assert!(calls <= 1 + started.elapsed().as_millis() / CUT_OFF_TTL.as_millis(), "{calls}");
}
