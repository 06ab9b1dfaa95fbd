//! `bench network`: the kernel datapath against conventional set-ups, on a cluster that runs in network namespaces of its own.

mod baseline;
mod ingress;
mod services;
mod tcp;
mod testbed;
mod wrk;

use std::thread;

use crate::{Arguments, error::BenchError, report::Report};
use testbed::Testbed;

/// Runs on a thread of its own, because the thread moves into the node's network namespace.
pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let run = || {
        let client = testbed::enter_node_namespace()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(BenchError::file("the async runtime"))?.block_on(async {
            let testbed = Testbed::start(arguments, client).await?;
            let result = measure_all(arguments, &testbed, report).await;
            result.and(testbed.stop().await)
        })
    };
    thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

async fn measure_all(arguments: &Arguments, testbed: &Testbed, report: &mut Report) -> Result<(), BenchError> {
    ingress::measure(arguments, testbed, report).await?;
    services::measure(testbed, report).await
}
