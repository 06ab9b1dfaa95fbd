//! The proxy's threads.

use std::{io, thread};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

/// A thread with a single-threaded runtime. Dropping it cancels its tasks.
pub struct Thread {
    pub runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl Thread {
    pub async fn spawn() -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel::<()>();
        let (started, runtime) = oneshot::channel();

        // The runtime is created on its thread, because it must not be dropped in an async context.
        thread::Builder::new().name("ingress".to_owned()).spawn(move || {
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = started.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(stopped);
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        Ok(Self { runtime: runtime.await.map_err(io::Error::other)??, _stop: stop })
    }
}
