//! Query results as component-model streams.

use std::{
    pin::Pin,
    task::{Context, Poll},
    vec,
};

use futures::{Stream, StreamExt, stream::BoxStream};
use wasmtime::{
    StoreContextMut,
    component::{Destination, StreamProducer, StreamResult, VecBuffer},
};

use crate::charge::Charge;

/// Rows, and the charge for their memory.
pub(crate) struct Batch<R> {
    pub(crate) rows: Vec<R>,
    pub(crate) charge: Charge,
}

/// Returns a producer of the rows in `batches`. A batch stays charged until the guest has read it.
pub(crate) fn row_stream<D, R: Send + Sync + Unpin + 'static>(
    batches: impl Stream<Item = Batch<R>> + Send + 'static,
) -> impl StreamProducer<D, Item = R> {
    try_row_stream(batches.map(Ok))
}

/// Like [`row_stream`], for an interface that cannot report an error. The guest traps, since it would take the end for success.
pub(crate) fn try_row_stream<D, R: Send + Sync + Unpin + 'static>(
    batches: impl Stream<Item = wasmtime::Result<Batch<R>>> + Send + 'static,
) -> impl StreamProducer<D, Item = R> {
    RowStream { batches: batches.boxed(), rows: Vec::new().into_iter(), charge: None }
}

struct RowStream<R> {
    batches: BoxStream<'static, wasmtime::Result<Batch<R>>>,
    rows: vec::IntoIter<R>,
    charge: Option<Charge>,
}

impl<D, R: Send + Sync + Unpin + 'static> StreamProducer<D> for RowStream<R> {
    type Item = R;
    type Buffer = VecBuffer<R>;

    fn poll_produce<'a>(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        store: StoreContextMut<'a, D>,
        mut destination: Destination<'a, R, VecBuffer<R>>,
        finish: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        while self.rows.as_slice().is_empty() {
            self.rows = Vec::new().into_iter();
            self.charge = None;

            match self.batches.poll_next_unpin(cx)? {
                Poll::Ready(Some(batch)) => {
                    self.rows = batch.rows.into_iter();
                    self.charge = Some(batch.charge);
                }
                Poll::Ready(None) => return Poll::Ready(Ok(StreamResult::Dropped)),
                Poll::Pending if finish => return Poll::Ready(Ok(StreamResult::Cancelled)),
                Poll::Pending => return Poll::Pending,
            }
        }

        // A read of zero rows only waits until one is available. A reader in the host, such as an HTTP body, states no capacity.
        let capacity = destination.remaining(store)?.unwrap_or(usize::MAX);
        destination.set_buffer(self.rows.by_ref().take(capacity).collect::<Vec<_>>().into());
        Poll::Ready(Ok(StreamResult::Completed))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use wasmtime::{
        Config, Engine, Store,
        component::{Source, StreamConsumer, StreamReader},
    };

    use super::*;
    use crate::testing::TestContainer;

    /// Reports the size of each read.
    struct Sizes(mpsc::UnboundedSender<usize>);

    impl StreamConsumer<()> for Sizes {
        type Item = u8;

        fn poll_consume(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            store: StoreContextMut<'_, ()>,
            source: Source<'_, u8>,
            _finish: bool,
        ) -> Poll<wasmtime::Result<StreamResult>> {
            let mut source = source.as_direct(store);
            let size = source.remaining()?.len();
            source.mark_read(size);
            self.0.send(size)?;
            Poll::Ready(Ok(StreamResult::Completed))
        }
    }

    #[tokio::test]
    async fn reader_in_the_host_gets_a_whole_batch_at_once() {
        let engine = Engine::new(Config::new().wasm_component_model_async(true)).expect("an engine");
        let mut store = Store::new(&engine, ());
        let batch = Batch { rows: vec![0_u8; 1000], charge: Charge::new(&TestContainer::new().dyn_host()) };
        let (sender, mut sizes) = mpsc::unbounded_channel();

        let reader = StreamReader::new(&mut store, row_stream(futures::stream::iter([batch]))).expect("a stream");
        reader.pipe(&mut store, Sizes(sender)).expect("a pipe");

        assert_eq!(store.run_concurrent(async |_| sizes.recv().await).await.expect("no trap"), Some(1000));
    }
}
