//! The in-memory form of records. Rarely read fields stay encoded, which takes a quarter of the memory of their maps and strings.

use std::{
    iter,
    marker::PhantomData,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use cni::PodIps;
use cri::v1;
use prost::Message;

use crate::records::{ContainerRecord, SandboxRecord, uses_host_network};

/// A [`SandboxRecord`].
pub struct CompactSandbox {
    pub id: Arc<str>,
    pub metadata: v1::PodSandboxMetadata,
    pub runtime_handler: String,
    pub created_at: i64,
    pub ip: IpAddr,
    pub ipv6: Option<Ipv6Addr>,
    uses_host_network: bool,
    config: Encoded<v1::PodSandboxConfig>,
}

impl CompactSandbox {
    pub fn new(record: &SandboxRecord) -> Self {
        Self {
            id: record.id.as_str().into(),
            metadata: record.config.metadata.clone().unwrap_or_default(),
            runtime_handler: record.runtime_handler.clone(),
            created_at: record.created_at,
            ip: record.ip,
            ipv6: record.ipv6,
            uses_host_network: uses_host_network(&record.config),
            config: Encoded::new(&record.config),
        }
    }

    /// Decodes the config from `RunPodSandbox`.
    pub fn config(&self) -> v1::PodSandboxConfig {
        self.config.decode()
    }

    /// Returns the Pod's IPs, the primary one first.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        iter::once(self.ip).chain(self.ipv6.map(IpAddr::V6))
    }

    /// Returns the Pod's IPs, unless it uses the host network or CNI plugins gave it only an IPv6 address.
    pub fn pod_ips(&self) -> Option<PodIps> {
        match self.ip {
            IpAddr::V4(ipv4) if !self.uses_host_network => Some(PodIps { ipv4, ipv6: self.ipv6 }),
            _ => None,
        }
    }

    pub fn uses_host_network(&self) -> bool {
        self.uses_host_network
    }
}

/// A [`ContainerRecord`] without its resources, which can change.
pub struct CompactContainer {
    pub id: Arc<str>,
    pub metadata: v1::ContainerMetadata,
    /// The IDs of the container's image and of its image volumes.
    pub images: Box<[Box<str>]>,
    status: Encoded<v1::ContainerStatus>,
}

impl CompactContainer {
    pub fn new(record: ContainerRecord) -> Self {
        let volumes = record.mounts.iter().filter_map(|mount| Some(&mount.image.as_ref()?.image));
        let images = iter::once(&record.image_id).chain(volumes).map(|id| id.as_str().into()).collect();
        let status = Encoded::new(&v1::ContainerStatus {
            created_at: record.created_at,
            image: Some(record.image),
            image_ref: record.image_ref,
            image_id: record.image_id,
            labels: record.labels,
            annotations: record.annotations,
            mounts: record.mounts,
            log_path: record.log_path,
            user: record.user.map(|user| v1::ContainerUser { linux: Some(user) }),
            ..Default::default()
        });
        Self { id: record.id.into(), metadata: record.metadata, images, status }
    }

    /// Decodes the fields of the container's status that never change.
    pub fn status(&self) -> v1::ContainerStatus {
        v1::ContainerStatus { id: self.id.to_string(), metadata: Some(self.metadata.clone()), ..self.status.decode() }
    }
}

struct Encoded<M>(Box<[u8]>, PhantomData<M>);

impl<M: Message + Default> Encoded<M> {
    fn new(message: &M) -> Self {
        Self(message.encode_to_vec().into(), PhantomData)
    }

    fn decode(&self) -> M {
        M::decode(&*self.0).expect("the bytes are the encoding of this type")
    }
}
