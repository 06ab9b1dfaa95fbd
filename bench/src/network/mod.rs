//! `bench network`: the kernel datapath against conventional set-ups, on a cluster that runs in network namespaces of its own.
//!
//! This benchmark needs root.
//!
//! - **Services.** Two Linux Pods communicate through one of 5,000 Services. The peer is two namespaces behind veth
//!   pairs and one hand-written DNAT rule. Each figure is the median of 21 alternating rounds of 250 ms. The endpoint
//!   change is timed from sending the EndpointSlice patch.
//! - **Ingress.** wrk sends requests on 64 keep-alive connections, alternately to the built-in ingress and to Debian's
//!   nginx. Both forward to a second nginx, which returns a fixed response, and the CPU time is the proxy's alone. nginx has
//!   one worker per core, upstream keep-alive, the same added
//!   headers and no access log. TLS is version 1.3, with one P-256 certificate. Each figure is the median of five rounds of 5 s.

mod baseline;
mod ingress;
mod services;
mod tcp;

use crate::{
    Arguments,
    cluster::Cluster,
    containers::images::Registry,
    error::BenchError,
    report::Report,
    testbed::{Role, with_testbed},
};

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    with_testbed(arguments, async |testbed| {
        let outside = testbed.outside.as_ref();
        let outside =
            outside.ok_or_else(|| BenchError::Other("this benchmark needs root and the kernel datapath".to_owned()))?;
        let registry = Registry::start().await?;

        let work = async |cluster: &Cluster| {
            ingress::measure(arguments, cluster, outside, report).await?;
            services::measure(cluster, &registry.busybox(), report).await
        };
        testbed.run(Role::Up, &["--insecure-registry", &registry.host], work).await
    })
}
