//! The response of `/stats/summary`: the CPU, memory and volume fields of upstream's Summary API.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kubelet_volumes::Usage;
use serde::Serialize;

#[derive(Serialize)]
pub struct Summary {
    pub node: NodeStats,
    pub pods: Vec<PodStats>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStats {
    pub node_name: String,
    #[serde(flatten)]
    pub usage: ResourceUsage,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PodStats {
    pub pod_ref: PodReference,
    pub start_time: Option<Time>,
    #[serde(flatten)]
    pub usage: ResourceUsage,
    pub containers: Vec<ContainerStats>,
    #[serde(rename = "volume", skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeStats>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeStats {
    pub name: String,
    pub time: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pvc_ref: Option<PvcReference>,
    #[serde(flatten)]
    pub usage: Usage,
}

#[derive(Serialize)]
pub struct PvcReference {
    pub name: String,
    pub namespace: String,
}

#[derive(Serialize)]
pub struct PodReference {
    pub name: String,
    pub namespace: String,
    pub uid: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerStats {
    /// `None` until the kubelet has observed the container.
    pub name: Option<String>,
    /// For `/metrics/cadvisor`.
    #[serde(skip)]
    pub image: String,
    /// The container ID, for `/metrics/cadvisor`.
    #[serde(skip)]
    pub id: String,
    pub start_time: Option<Time>,
    #[serde(flatten)]
    pub usage: ResourceUsage,
}

#[derive(Default, Serialize)]
pub struct ResourceUsage {
    pub cpu: Cpu,
    pub memory: Memory,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Cpu {
    pub time: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage_nano_cores: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage_core_nano_seconds: Option<u64>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Memory {
    pub time: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub available_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub working_set_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rss_bytes: Option<u64>,
}

impl ResourceUsage {
    /// Sums each field over the containers that have it.
    pub fn sum(time: &Time, containers: &[ContainerStats]) -> Self {
        let sum = |field: fn(&Self) -> Option<u64>| {
            containers.iter().filter_map(|container| field(&container.usage)).reduce(u64::saturating_add)
        };

        Self {
            cpu: Cpu {
                time: Some(time.clone()),
                usage_nano_cores: sum(|usage| usage.cpu.usage_nano_cores),
                usage_core_nano_seconds: sum(|usage| usage.cpu.usage_core_nano_seconds),
            },
            memory: Memory {
                time: Some(time.clone()),
                available_bytes: None,
                usage_bytes: sum(|usage| usage.memory.usage_bytes),
                working_set_bytes: sum(|usage| usage.memory.working_set_bytes),
                rss_bytes: sum(|usage| usage.memory.rss_bytes),
            },
        }
    }
}
