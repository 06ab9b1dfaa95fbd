//! The internal Go layout of `PersistentVolumeSpec`, for error messages.

use crate::{
    core::event::REFERENCE,
    golang::{Shape, Struct},
};

use Shape::{Any, Bool, Inline, Int, List, Pointer, Quantities, Str};

/// `PersistentVolumeSpec`.
pub(crate) static SPEC: Struct = Struct(&[
    ("Capacity", "capacity", Quantities),
    ("", "", Inline(&SOURCE)),
    ("AccessModes", "accessModes", Any),
    ("ClaimRef", "claimRef", Pointer(&REFERENCE)),
    ("PersistentVolumeReclaimPolicy", "persistentVolumeReclaimPolicy", Str),
    ("StorageClassName", "storageClassName", Str),
    ("MountOptions", "mountOptions", Any),
    ("VolumeMode", "volumeMode", Any),
    ("NodeAffinity", "nodeAffinity", Pointer(&NODE_AFFINITY)),
    ("VolumeAttributesClassName", "volumeAttributesClassName", Any),
]);

/// `PersistentVolumeSource`.
pub(crate) static SOURCE: Struct = Struct(&[
    ("GCEPersistentDisk", "gcePersistentDisk", Pointer(&GCE)),
    ("AWSElasticBlockStore", "awsElasticBlockStore", Pointer(&AWS)),
    ("HostPath", "hostPath", Pointer(&HOST_PATH)),
    ("Glusterfs", "glusterfs", Pointer(&GLUSTERFS)),
    ("NFS", "nfs", Pointer(&NFS)),
    ("RBD", "rbd", Pointer(&RBD)),
    ("Quobyte", "quobyte", Pointer(&QUOBYTE)),
    ("ISCSI", "iscsi", Pointer(&ISCSI)),
    ("FlexVolume", "flexVolume", Pointer(&FLEX)),
    ("Cinder", "cinder", Pointer(&CINDER)),
    ("CephFS", "cephfs", Pointer(&CEPHFS)),
    ("FC", "fc", Pointer(&FC)),
    ("Flocker", "flocker", Pointer(&FLOCKER)),
    ("AzureFile", "azureFile", Pointer(&AZURE_FILE)),
    ("VsphereVolume", "vsphereVolume", Pointer(&VSPHERE)),
    ("AzureDisk", "azureDisk", Pointer(&AZURE_DISK)),
    ("PhotonPersistentDisk", "photonPersistentDisk", Pointer(&PHOTON)),
    ("PortworxVolume", "portworxVolume", Pointer(&PORTWORX)),
    ("ScaleIO", "scaleIO", Pointer(&SCALE_IO)),
    ("Local", "local", Pointer(&LOCAL)),
    ("StorageOS", "storageos", Pointer(&STORAGEOS)),
    ("CSI", "csi", Pointer(&CSI)),
]);

static NODE_AFFINITY: Struct = Struct(&[("Required", "required", Pointer(&NODE_SELECTOR))]);
/// `NodeSelector`.
pub(crate) static NODE_SELECTOR: Struct = Struct(&[("NodeSelectorTerms", "nodeSelectorTerms", List(&NODE_TERM))]);
static NODE_TERM: Struct = Struct(&[
    ("MatchExpressions", "matchExpressions", List(&NODE_REQUIREMENT)),
    ("MatchFields", "matchFields", List(&NODE_REQUIREMENT)),
]);
static NODE_REQUIREMENT: Struct =
    Struct(&[("Key", "key", Str), ("Operator", "operator", Str), ("Values", "values", Any)]);
static SECRET: Struct = Struct(&[("Name", "name", Str), ("Namespace", "namespace", Str)]);
static GCE: Struct = Struct(&[
    ("PDName", "pdName", Str),
    ("FSType", "fsType", Str),
    ("Partition", "partition", Int),
    ("ReadOnly", "readOnly", Bool),
]);
static AWS: Struct = Struct(&[
    ("VolumeID", "volumeID", Str),
    ("FSType", "fsType", Str),
    ("Partition", "partition", Int),
    ("ReadOnly", "readOnly", Bool),
]);
static HOST_PATH: Struct = Struct(&[("Path", "path", Str), ("Type", "type", Any)]);
static GLUSTERFS: Struct = Struct(&[
    ("EndpointsName", "endpoints", Str),
    ("Path", "path", Str),
    ("ReadOnly", "readOnly", Bool),
    ("EndpointsNamespace", "endpointsNamespace", Any),
]);
static NFS: Struct = Struct(&[("Server", "server", Str), ("Path", "path", Str), ("ReadOnly", "readOnly", Bool)]);
static RBD: Struct = Struct(&[
    ("CephMonitors", "monitors", Any),
    ("RBDImage", "image", Str),
    ("FSType", "fsType", Str),
    ("RBDPool", "pool", Str),
    ("RadosUser", "user", Str),
    ("Keyring", "keyring", Str),
    ("SecretRef", "secretRef", Pointer(&SECRET)),
    ("ReadOnly", "readOnly", Bool),
]);
static QUOBYTE: Struct = Struct(&[
    ("Registry", "registry", Str),
    ("Volume", "volume", Str),
    ("ReadOnly", "readOnly", Bool),
    ("User", "user", Str),
    ("Group", "group", Str),
    ("Tenant", "tenant", Str),
]);
static ISCSI: Struct = Struct(&[
    ("TargetPortal", "targetPortal", Str),
    ("IQN", "iqn", Str),
    ("Lun", "lun", Int),
    ("ISCSIInterface", "iscsiInterface", Str),
    ("FSType", "fsType", Str),
    ("ReadOnly", "readOnly", Bool),
    ("Portals", "portals", Any),
    ("DiscoveryCHAPAuth", "chapAuthDiscovery", Bool),
    ("SessionCHAPAuth", "chapAuthSession", Bool),
    ("SecretRef", "secretRef", Pointer(&SECRET)),
    ("InitiatorName", "initiatorName", Any),
]);
static FLEX: Struct = Struct(&[
    ("Driver", "driver", Str),
    ("FSType", "fsType", Str),
    ("SecretRef", "secretRef", Pointer(&SECRET)),
    ("ReadOnly", "readOnly", Bool),
    ("Options", "options", Any),
]);
static CINDER: Struct = Struct(&[
    ("VolumeID", "volumeID", Str),
    ("FSType", "fsType", Str),
    ("ReadOnly", "readOnly", Bool),
    ("SecretRef", "secretRef", Pointer(&SECRET)),
]);
static CEPHFS: Struct = Struct(&[
    ("Monitors", "monitors", Any),
    ("Path", "path", Str),
    ("User", "user", Str),
    ("SecretFile", "secretFile", Str),
    ("SecretRef", "secretRef", Pointer(&SECRET)),
    ("ReadOnly", "readOnly", Bool),
]);
static FC: Struct = Struct(&[
    ("TargetWWNs", "targetWWNs", Any),
    ("Lun", "lun", Any),
    ("FSType", "fsType", Str),
    ("ReadOnly", "readOnly", Bool),
    ("WWIDs", "wwids", Any),
]);
static FLOCKER: Struct = Struct(&[("DatasetName", "datasetName", Str), ("DatasetUUID", "datasetUUID", Str)]);
static AZURE_FILE: Struct = Struct(&[
    ("SecretName", "secretName", Str),
    ("ShareName", "shareName", Str),
    ("ReadOnly", "readOnly", Bool),
    ("SecretNamespace", "secretNamespace", Any),
]);
static VSPHERE: Struct = Struct(&[
    ("VolumePath", "volumePath", Str),
    ("FSType", "fsType", Str),
    ("StoragePolicyName", "storagePolicyName", Str),
    ("StoragePolicyID", "storagePolicyID", Str),
]);
static AZURE_DISK: Struct = Struct(&[
    ("DiskName", "diskName", Str),
    ("DataDiskURI", "diskURI", Str),
    ("CachingMode", "cachingMode", Any),
    ("FSType", "fsType", Any),
    ("ReadOnly", "readOnly", Any),
    ("Kind", "kind", Any),
]);
static PHOTON: Struct = Struct(&[("PdID", "pdID", Str), ("FSType", "fsType", Str)]);
static PORTWORX: Struct =
    Struct(&[("VolumeID", "volumeID", Str), ("FSType", "fsType", Str), ("ReadOnly", "readOnly", Bool)]);
static SCALE_IO: Struct = Struct(&[
    ("Gateway", "gateway", Str),
    ("System", "system", Str),
    ("SecretRef", "secretRef", Pointer(&SECRET)),
    ("SSLEnabled", "sslEnabled", Bool),
    ("ProtectionDomain", "protectionDomain", Str),
    ("StoragePool", "storagePool", Str),
    ("StorageMode", "storageMode", Str),
    ("VolumeName", "volumeName", Str),
    ("FSType", "fsType", Str),
    ("ReadOnly", "readOnly", Bool),
]);
static LOCAL: Struct = Struct(&[("Path", "path", Str), ("FSType", "fsType", Any)]);
static STORAGEOS: Struct = Struct(&[
    ("VolumeName", "volumeName", Str),
    ("VolumeNamespace", "volumeNamespace", Str),
    ("FSType", "fsType", Str),
    ("ReadOnly", "readOnly", Bool),
    ("SecretRef", "secretRef", Pointer(&REFERENCE)),
]);
static CSI: Struct = Struct(&[
    ("Driver", "driver", Str),
    ("VolumeHandle", "volumeHandle", Str),
    ("ReadOnly", "readOnly", Bool),
    ("FSType", "fsType", Str),
    ("VolumeAttributes", "volumeAttributes", Any),
    ("ControllerPublishSecretRef", "controllerPublishSecretRef", Pointer(&SECRET)),
    ("NodeStageSecretRef", "nodeStageSecretRef", Pointer(&SECRET)),
    ("NodePublishSecretRef", "nodePublishSecretRef", Pointer(&SECRET)),
    ("ControllerExpandSecretRef", "controllerExpandSecretRef", Pointer(&SECRET)),
    ("NodeExpandSecretRef", "nodeExpandSecretRef", Pointer(&SECRET)),
]);
