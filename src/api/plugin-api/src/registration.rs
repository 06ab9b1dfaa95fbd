//! The messages of `pluginregistration.Registration`, which a plugin serves on a socket in `plugins_registry`.
#![expect(missing_docs, reason = "the kubelet's plugin registration API defines these names")]

use prost::Message;

use crate::Request;

/// The [`PluginInfo::kind`] of a CSI driver.
pub const CSI_PLUGIN: &str = "CSIPlugin";
/// The [`PluginInfo::kind`] of a device plugin. Most register on the kubelet's socket instead.
pub const DEVICE_PLUGIN: &str = "DevicePlugin";
/// The [`PluginInfo::kind`] of a DRA driver.
pub const DRA_PLUGIN: &str = "DRAPlugin";

#[derive(Clone, PartialEq, Message)]
pub struct InfoRequest {}

impl Request for InfoRequest {
    const PATH: &'static str = "/pluginregistration.Registration/GetInfo";
    type Response = PluginInfo;
}

#[derive(Clone, PartialEq, Message)]
pub struct PluginInfo {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub supported_versions: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub error: String,
}

impl Request for RegistrationStatus {
    const PATH: &'static str = "/pluginregistration.Registration/NotifyRegistrationStatus";
    type Response = ();
}
