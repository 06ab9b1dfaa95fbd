//! `bench network`: the kernel datapath against conventional set-ups, on a cluster that runs in network namespaces of its own.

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
