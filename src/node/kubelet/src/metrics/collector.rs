//! The gauges of `/metrics`, which are computed from the Pods' snapshots during a scrape.

use std::{collections::BTreeMap, fmt, sync::Arc};

use kubelet_base::{pod::PodExt, volume_source};
use kubelet_volumes::Usage;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeLabelSet},
    metrics::MetricType,
};

use crate::{
    context::Context,
    pod::{observed_pod::Phase, worker::Snapshot},
    pods::Pods,
};

type Encode = fn(&Context, &[Snapshot], &mut DescriptorEncoder<'_>) -> fmt::Result;
type VolumeStat = fn(&Usage) -> u64;

const VOLUME_STATS: [(&str, &str, VolumeStat); 6] = [
    ("volume_stats_capacity_bytes", "Size of a PVC's file system", |usage| usage.capacity_bytes),
    ("volume_stats_available_bytes", "Free space of a PVC's file system", |usage| usage.available_bytes),
    ("volume_stats_used_bytes", "Used space of a PVC's file system", |usage| usage.used_bytes),
    ("volume_stats_inodes", "Inodes of a PVC's file system", |usage| usage.inodes),
    ("volume_stats_inodes_free", "Free inodes of a PVC's file system", |usage| usage.inodes_free),
    ("volume_stats_inodes_used", "Used inodes of a PVC's file system", |usage| usage.inodes_used),
];

struct PodCollector {
    context: Arc<Context>,
    pods: Pods,
    encode: Encode,
}

/// Registers the gauges. Rendering them blocks on the file systems of PVCs.
pub fn register_collector(context: &Arc<Context>, pods: &Pods) {
    for (prefix, encode) in [("kubelet", encode_kubelet as Encode), ("volume_manager", encode_volume_counts)] {
        let collector = Box::new(PodCollector { context: context.clone(), pods: pods.clone(), encode });
        context.config.metrics.register(prefix, |registry| registry.register_collector(collector));
    }
}

impl fmt::Debug for PodCollector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("PodCollector")
    }
}

impl Collector for PodCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        (self.encode)(&self.context, &self.pods.all(), &mut encoder)
    }
}

fn gauge(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: i64) -> fmt::Result {
    encoder.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)
}

fn gauges(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    series: impl IntoIterator<Item = (impl EncodeLabelSet, u64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (labels, value) in series {
        family.encode_family(&labels)?.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX))?;
    }
    Ok(())
}

fn encode_kubelet(context: &Context, pods: &[Snapshot], encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let config = &context.config;
    gauges(encoder, "node_name", "The node's name", [([("node", config.node_name.as_str())], 1)])?;
    gauge(encoder, "running_pods", "Number of pods that have a worker", pods.len() as i64)?;

    let states = [
        (Phase::Created, "created"),
        (Phase::Running, "running"),
        (Phase::Exited, "exited"),
        (Phase::Unknown, "unknown"),
    ];
    let counts = states.map(|(phase, state)| {
        let containers = pods.iter().flat_map(|snapshot| &snapshot.observed.containers);
        ([("container_state", state)], containers.filter(|container| container.phase == phase).count() as u64)
    });
    gauges(encoder, "running_containers", "Containers by state", counts)?;

    if let Some(expiry) = config.tls.certificate.expiry() {
        let help = "Seconds until the serving certificate expires";
        gauge(encoder, "certificate_manager_server_ttl_seconds", help, expiry - config.clock.now().as_second())?;
    }

    let claims = claim_usage(pods);
    for (name, help, stat) in VOLUME_STATS {
        let series = claims.iter().map(|((namespace, claim), fs)| {
            ([("namespace", *namespace), ("persistentvolumeclaim", claim.as_str())], stat(fs))
        });
        gauges(encoder, name, help, series)?;
    }
    Ok(())
}

/// Returns the usage of each PVC that a Pod uses, by namespace and name.
fn claim_usage(pods: &[Snapshot]) -> BTreeMap<(&str, String), Usage> {
    let mut claims = BTreeMap::new();
    for Snapshot { pod, volumes: prepared, .. } in pods.iter().filter(|snapshot| !snapshot.is_terminal()) {
        for volume in volume_source::specified(pod) {
            let (Some(claim), Some(prepared)) = (volume_source::claim(pod, volume), prepared) else { continue };
            let usage = match prepared.mount(&volume.name) {
                Some(mount) => mount.usage(),
                None => prepared.volumes.get(&volume.name).and_then(|host| Usage::of_filesystem(&host.path).ok()),
            };
            claims.extend(usage.map(|usage| ((pod.namespace(), claim), usage)));
        }
    }
    claims
}

fn encode_volume_counts(_: &Context, pods: &[Snapshot], encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let mut counts = BTreeMap::<_, u64>::new();
    for snapshot in pods.iter().filter(|snapshot| !snapshot.is_terminal()) {
        for plugin in volume_source::sources(&snapshot.pod).map(volume_source::VolumeSource::plugin_name) {
            *counts.entry((plugin, "desired_state_of_world")).or_default() += 1;
            *counts.entry((plugin, "actual_state_of_world")).or_default() += u64::from(snapshot.volumes.is_some());
        }
    }

    let series = counts.into_iter().map(|((plugin, state), count)| {
        ([("plugin_name", format!("kubernetes.io/{plugin}")), ("state", state.to_owned())], count)
    });
    gauges(encoder, "total_volumes", "Volumes that Pods specify, and that are set up", series)
}
