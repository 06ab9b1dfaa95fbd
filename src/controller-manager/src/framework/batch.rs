//! Slow-start batching of similar API requests, like upstream's `slowStartBatch`.

use std::future::Future;

use futures::future::join_all;

/// Size of the first batch. Most workloads fit in it, so their writes share one storage commit.
const INITIAL_BATCH_SIZE: usize = 4;

/// Calls `start` for `0..count` in concurrent batches that double in size, stopping after the first batch with an
/// error. An exhausted quota thus causes a few failed requests instead of hundreds.
///
/// Returns the successful results and the first error.
pub async fn slow_start<T, E, Fut>(count: usize, start: impl Fn(usize) -> Fut) -> (Vec<T>, Option<E>)
where
    Fut: Future<Output = Result<T, E>>,
{
    let (mut done, mut size, mut succeeded) = (0, INITIAL_BATCH_SIZE, Vec::with_capacity(count));
    while done < count {
        let batch_size = size.min(count - done);
        let mut failure = None;
        for result in join_all((done..done + batch_size).map(&start)).await {
            match result {
                Ok(value) => succeeded.push(value),
                Err(error) => failure = failure.or(Some(error)),
            }
        }

        if failure.is_some() {
            return (succeeded, failure);
        }
        (done, size) = (done + batch_size, size * 2);
    }

    (succeeded, None)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn stops_after_batch_with_error() {
        let calls = AtomicUsize::new(0);
        let (succeeded, failure) = slow_start(100, |n| {
            calls.fetch_add(1, Ordering::Relaxed);
            async move { if n == 6 { Err("full") } else { Ok(n) } }
        })
        .await;
        assert_eq!((succeeded, failure), (vec![0, 1, 2, 3, 4, 5, 7, 8, 9, 10, 11], Some("full")));
        assert_eq!(calls.into_inner(), 12);
        let (all, failure) = slow_start(9, |n| async move { Ok::<_, ()>(n) }).await;
        assert_eq!((all.len(), failure), (9, None));
    }
}
