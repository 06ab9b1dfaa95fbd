use std::pin::pin;

use futures::poll;
use http_body_util::BodyExt;
use serde_json::json;

use super::*;

/// Returns a flow control whose schema `s` has one seat and one queue for one request.
fn one_seat() -> (Arc<FlowControl>, Arc<Schema>) {
    let flow_control = FlowControl::new(1, &Metrics::new());
    let response = json!({"type": "Queue", "queuing": {"queues": 1, "handSize": 1, "queueLengthLimit": 1}});
    let spec = json!({"type": "Limited", "limited": {"nominalConcurrencyShares": 1, "limitResponse": response}});
    let schema = json!({"metadata": {"name": "s"}, "spec": {"priorityLevelConfiguration": {"name": "l"}}});
    flow_control.configure(&[schema], &[json!({"metadata": {"name": "l"}, "spec": spec})]);

    let schema = flow_control.config.load().schemas.iter().find(|schema| schema.name == "s").cloned();
    (flow_control, schema.unwrap())
}

#[tokio::test(start_paused = true)]
async fn request_waits_for_a_seat_until_the_timeout() {
    let (flow_control, schema) = one_seat();
    let acquire = || flow_control.acquire(&schema, 1, true, || 0);
    let running = acquire().await.unwrap();

    let (started, (queued, excess)) = (Instant::now(), futures::join!(acquire(), acquire()));
    assert_eq!((queued.err(), excess.err()), (Some(Rejection::TimeOut), Some(Rejection::QueueFull)));
    assert_eq!(started.elapsed(), WAIT_TIMEOUT);

    let mut queued = pin!(acquire());
    assert!(poll!(&mut queued).is_pending());
    drop(running);
    assert!(queued.await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn cancelled_request_frees_its_queue_slot_or_its_seat() {
    let (flow_control, schema) = one_seat();
    let acquire = || Box::pin(flow_control.acquire(&schema, 1, true, || 0));
    let running = acquire().await.unwrap();
    assert!(poll!(acquire()).is_pending());

    // This one is dispatched, but is dropped before it runs.
    let mut dispatched = acquire();
    assert!(poll!(&mut dispatched).is_pending());
    drop((running, dispatched));

    assert!(poll!(acquire()).is_ready());
    assert_eq!([&schema.stats.queued, &schema.stats.executing, &schema.stats.seats].map(Gauge::get), [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn large_response_holds_its_seat_until_it_is_read_or_stalls() {
    let (flow_control, schema) = one_seat();
    let content: Vec<u8> = (0..1_000_000_u32).map(|byte| byte as u8).collect();
    let respond = async || {
        let permit = flow_control.acquire(&schema, 1, true, || 0).await.unwrap();
        permit.finish(Response::new(Body::from(content.clone())))
    };

    let response = respond().await;
    assert_eq!(schema.stats.seats.get(), 1);
    assert!(response.collect().await.unwrap().to_bytes() == content);

    let stalled = respond().await;
    tokio::time::sleep(Duration::from_secs(61)).await;
    assert_eq!(schema.stats.seats.get(), 0);
    assert!(stalled.collect().await.is_err());
}
