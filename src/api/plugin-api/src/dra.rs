//! The messages of `DRAPlugin` and `DRAResourceHealth`, which a driver for dynamic resource allocation (DRA) serves.
//!
//! The serde form of [`Device`] is part of the kubelet's checkpoint format.
#![expect(missing_docs, reason = "the kubelet's DRA API defines these names")]

use std::collections::BTreeMap;

use prost::{Enumeration, Message};
use serde::{Deserialize, Serialize};

use crate::Request;

/// A driver lists one or both of these in its supported versions. They have the same messages.
pub const V1: &str = "v1.DRAPlugin";
pub const V1BETA1: &str = "v1beta1.DRAPlugin";

#[derive(Clone, PartialEq, Message)]
pub struct NodePrepareResourcesRequest {
    #[prost(message, repeated, tag = "1")]
    pub claims: Vec<Claim>,
}

impl Request for NodePrepareResourcesRequest {
    const PATH: &'static str = "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources";
    type Response = NodePrepareResourcesResponse;
}

impl NodePrepareResourcesRequest {
    pub const V1BETA1_PATH: &str = "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources";
}

#[derive(Clone, PartialEq, Message)]
pub struct Claim {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub uid: String,
    #[prost(string, tag = "3")]
    pub name: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodePrepareResourcesResponse {
    /// By UID.
    #[prost(btree_map = "string, message", tag = "1")]
    pub claims: BTreeMap<String, NodePrepareResourceResponse>,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodePrepareResourceResponse {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<Device>,
    #[prost(string, tag = "2")]
    pub error: String,
}

#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Device {
    /// Empty if the device belongs to all requests of the claim.
    #[prost(string, repeated, tag = "1")]
    pub request_names: Vec<String>,
    #[prost(string, tag = "2")]
    pub pool_name: String,
    #[prost(string, tag = "3")]
    pub device_name: String,
    #[prost(string, repeated, tag = "4")]
    pub cdi_device_ids: Vec<String>,
    #[prost(string, optional, tag = "5")]
    pub share_id: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeUnprepareResourcesRequest {
    #[prost(message, repeated, tag = "1")]
    pub claims: Vec<Claim>,
}

impl Request for NodeUnprepareResourcesRequest {
    const PATH: &'static str = "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources";
    type Response = NodeUnprepareResourcesResponse;
}

impl NodeUnprepareResourcesRequest {
    pub const V1BETA1_PATH: &str = "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodeUnprepareResources";
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeUnprepareResourcesResponse {
    /// By UID.
    #[prost(btree_map = "string, message", tag = "1")]
    pub claims: BTreeMap<String, NodeUnprepareResourceResponse>,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeUnprepareResourceResponse {
    #[prost(string, tag = "1")]
    pub error: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeWatchResourcesRequest {}

impl Request for NodeWatchResourcesRequest {
    const PATH: &'static str = "/v1alpha1.DRAResourceHealth/NodeWatchResources";
    type Response = NodeWatchResourcesResponse;
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeWatchResourcesResponse {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<DeviceHealth>,
}

#[derive(Clone, PartialEq, Message)]
pub struct DeviceHealth {
    #[prost(message, optional, tag = "1")]
    pub device: Option<DeviceIdentifier>,
    #[prost(enumeration = "HealthStatus", tag = "2")]
    pub health: i32,
    #[prost(int64, tag = "4")]
    pub health_check_timeout_seconds: i64,
    #[prost(string, tag = "5")]
    pub message: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct DeviceIdentifier {
    #[prost(string, tag = "1")]
    pub pool_name: String,
    #[prost(string, tag = "2")]
    pub device_name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
pub enum HealthStatus {
    Unknown = 0,
    Healthy = 1,
    Unhealthy = 2,
}
