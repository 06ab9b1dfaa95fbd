//! The internal Go layout of `PodSpec`, for error messages that quote it.

use serde_json::{Value, json};

use crate::{
    golang::{
        LABEL_SELECTOR,
        Shape::{Any, Bool, Inline, Int, List, Pointer, Quantities, Quantity, QuantityPointer, Str, Struct as Inner},
        Struct,
    },
    json::{field, has, object_at, set},
};

/// Renders a Pod spec as the internal Go type.
pub(crate) fn render(spec: &Value) -> String {
    let mut spec = spec.clone();
    // The internal type keeps these fields in the security context.
    for name in ["hostNetwork", "hostPID", "hostIPC", "shareProcessNamespace", "hostUsers"] {
        let value = field(&spec, name).clone();
        if !value.is_null()
            && let Some(context) = object_at(&mut spec, "securityContext")
        {
            set(context, name, value);
        }
    }

    if !has(&spec, "securityContext") {
        set(&mut spec, "securityContext", json!({}));
    }
    SPEC.render(&spec)
}

static LOCAL_REF: Struct = Struct(&[("Name", "name", Str)]);
static KEY_REF: Struct = Struct(&[("Name", "name", Str), ("Key", "key", Str), ("Optional", "optional", Any)]);
static FIELD_REF: Struct = Struct(&[("APIVersion", "apiVersion", Str), ("FieldPath", "fieldPath", Str)]);
static RESOURCE_REF: Struct =
    Struct(&[("ContainerName", "containerName", Str), ("Resource", "resource", Str), ("Divisor", "divisor", Quantity)]);
static FILE_REF: Struct = Struct(&[
    ("VolumeName", "volumeName", Str),
    ("Path", "path", Str),
    ("Key", "key", Str),
    ("Optional", "optional", Any),
]);
static ENV_SOURCE: Struct = Struct(&[
    ("FieldRef", "fieldRef", Pointer(&FIELD_REF)),
    ("ResourceFieldRef", "resourceFieldRef", Pointer(&RESOURCE_REF)),
    ("ConfigMapKeyRef", "configMapKeyRef", Pointer(&KEY_REF)),
    ("SecretKeyRef", "secretKeyRef", Pointer(&KEY_REF)),
    ("FileKeyRef", "fileKeyRef", Pointer(&FILE_REF)),
]);
static ENV: Struct =
    Struct(&[("Name", "name", Str), ("Value", "value", Str), ("ValueFrom", "valueFrom", Pointer(&ENV_SOURCE))]);
static OPTIONAL_REF: Struct = Struct(&[("Name", "name", Str), ("Optional", "optional", Any)]);
static ENV_FROM: Struct = Struct(&[
    ("Prefix", "prefix", Str),
    ("ConfigMapRef", "configMapRef", Pointer(&OPTIONAL_REF)),
    ("SecretRef", "secretRef", Pointer(&OPTIONAL_REF)),
]);
static PORT: Struct = Struct(&[
    ("Name", "name", Str),
    ("HostPort", "hostPort", Int),
    ("ContainerPort", "containerPort", Int),
    ("Protocol", "protocol", Str),
    ("HostIP", "hostIP", Str),
]);
static CLAIM_REF: Struct = Struct(&[("Name", "name", Str), ("Request", "request", Str)]);
static RESOURCES: Struct = Struct(&[
    ("Limits", "limits", Quantities),
    ("Requests", "requests", Quantities),
    ("Claims", "claims", List(&CLAIM_REF)),
]);
static RESIZE: Struct = Struct(&[("ResourceName", "resourceName", Str), ("RestartPolicy", "restartPolicy", Str)]);
static EXIT_CODES: Struct = Struct(&[("Operator", "operator", Str), ("Values", "values", Any)]);
static RULE: Struct = Struct(&[("Action", "action", Str), ("ExitCodes", "exitCodes", Pointer(&EXIT_CODES))]);
static MOUNT: Struct = Struct(&[
    ("Name", "name", Str),
    ("ReadOnly", "readOnly", Bool),
    ("RecursiveReadOnly", "recursiveReadOnly", Any),
    ("MountPath", "mountPath", Str),
    ("SubPath", "subPath", Str),
    ("MountPropagation", "mountPropagation", Any),
    ("SubPathExpr", "subPathExpr", Str),
]);
static DEVICE: Struct = Struct(&[("Name", "name", Str), ("DevicePath", "devicePath", Str)]);
static EXEC: Struct = Struct(&[("Command", "command", Any)]);
static HEADER: Struct = Struct(&[("Name", "name", Str), ("Value", "value", Str)]);
static HTTP: Struct = Struct(&[
    ("Path", "path", Str),
    ("Port", "port", Any),
    ("Host", "host", Str),
    ("Scheme", "scheme", Str),
    ("HTTPHeaders", "httpHeaders", List(&HEADER)),
]);
static TCP: Struct = Struct(&[("Port", "port", Any), ("Host", "host", Str)]);
static GRPC: Struct = Struct(&[("Port", "port", Int), ("Service", "service", Any)]);
static SLEEP: Struct = Struct(&[("Seconds", "seconds", Int)]);
static PROBE: Struct = Struct(&[
    ("Exec", "exec", Pointer(&EXEC)),
    ("HTTPGet", "httpGet", Pointer(&HTTP)),
    ("TCPSocket", "tcpSocket", Pointer(&TCP)),
    ("GRPC", "grpc", Pointer(&GRPC)),
    ("InitialDelaySeconds", "initialDelaySeconds", Int),
    ("TimeoutSeconds", "timeoutSeconds", Int),
    ("PeriodSeconds", "periodSeconds", Int),
    ("SuccessThreshold", "successThreshold", Int),
    ("FailureThreshold", "failureThreshold", Int),
    ("TerminationGracePeriodSeconds", "terminationGracePeriodSeconds", Any),
]);
static HANDLER: Struct = Struct(&[
    ("Exec", "exec", Pointer(&EXEC)),
    ("HTTPGet", "httpGet", Pointer(&HTTP)),
    ("TCPSocket", "tcpSocket", Pointer(&TCP)),
    ("Sleep", "sleep", Pointer(&SLEEP)),
]);
static LIFECYCLE: Struct = Struct(&[
    ("PostStart", "postStart", Pointer(&HANDLER)),
    ("PreStop", "preStop", Pointer(&HANDLER)),
    ("StopSignal", "stopSignal", Any),
]);
static CONTAINER: Struct = Struct(&[
    ("Name", "name", Str),
    ("Image", "image", Str),
    ("Command", "command", Any),
    ("Args", "args", Any),
    ("WorkingDir", "workingDir", Str),
    ("Ports", "ports", List(&PORT)),
    ("EnvFrom", "envFrom", List(&ENV_FROM)),
    ("Env", "env", List(&ENV)),
    ("Resources", "resources", Inner(&RESOURCES)),
    ("ResizePolicy", "resizePolicy", List(&RESIZE)),
    ("RestartPolicy", "restartPolicy", Any),
    ("RestartPolicyRules", "restartPolicyRules", List(&RULE)),
    ("VolumeMounts", "volumeMounts", List(&MOUNT)),
    ("VolumeDevices", "volumeDevices", List(&DEVICE)),
    ("LivenessProbe", "livenessProbe", Pointer(&PROBE)),
    ("ReadinessProbe", "readinessProbe", Pointer(&PROBE)),
    ("StartupProbe", "startupProbe", Pointer(&PROBE)),
    ("Lifecycle", "lifecycle", Pointer(&LIFECYCLE)),
    ("TerminationMessagePath", "terminationMessagePath", Str),
    ("TerminationMessagePolicy", "terminationMessagePolicy", Str),
    ("ImagePullPolicy", "imagePullPolicy", Str),
    ("SecurityContext", "securityContext", Pointer(&super::security::CONTEXT)),
    ("Stdin", "stdin", Bool),
    ("StdinOnce", "stdinOnce", Bool),
    ("TTY", "tty", Bool),
]);
/// `EphemeralContainer`.
pub(super) static EPHEMERAL_CONTAINER: Struct =
    Struct(&[("", "", Inline(&CONTAINER)), ("TargetContainerName", "targetContainerName", Str)]);
static SYSCTL: Struct = Struct(&[("Name", "name", Str), ("Value", "value", Str)]);
static CONTEXT: Struct = Struct(&[
    ("HostNetwork", "hostNetwork", Bool),
    ("HostPID", "hostPID", Bool),
    ("HostIPC", "hostIPC", Bool),
    ("ShareProcessNamespace", "shareProcessNamespace", Any),
    ("HostUsers", "hostUsers", Any),
    ("SELinuxOptions", "seLinuxOptions", Pointer(&super::security::SE_LINUX)),
    ("WindowsOptions", "windowsOptions", Pointer(&super::security::WINDOWS)),
    ("RunAsUser", "runAsUser", Any),
    ("RunAsGroup", "runAsGroup", Any),
    ("RunAsNonRoot", "runAsNonRoot", Any),
    ("SupplementalGroups", "supplementalGroups", Any),
    ("SupplementalGroupsPolicy", "supplementalGroupsPolicy", Any),
    ("FSGroup", "fsGroup", Any),
    ("FSGroupChangePolicy", "fsGroupChangePolicy", Any),
    ("Sysctls", "sysctls", List(&SYSCTL)),
    ("SeccompProfile", "seccompProfile", Pointer(&super::security::SECCOMP)),
    ("AppArmorProfile", "appArmorProfile", Pointer(&super::security::APP_ARMOR)),
    ("SELinuxChangePolicy", "seLinuxChangePolicy", Any),
]);
static REQUIREMENT: Struct = Struct(&[("Key", "key", Str), ("Operator", "operator", Str), ("Values", "values", Any)]);
static NODE_TERM: Struct = Struct(&[
    ("MatchExpressions", "matchExpressions", List(&REQUIREMENT)),
    ("MatchFields", "matchFields", List(&REQUIREMENT)),
]);
static NODE_SELECTOR: Struct = Struct(&[("NodeSelectorTerms", "nodeSelectorTerms", List(&NODE_TERM))]);
static PREFERRED_NODE: Struct = Struct(&[("Weight", "weight", Int), ("Preference", "preference", Inner(&NODE_TERM))]);
static NODE_AFFINITY: Struct = Struct(&[
    ("RequiredDuringSchedulingIgnoredDuringExecution", super::affinity::REQUIRED, Pointer(&NODE_SELECTOR)),
    ("PreferredDuringSchedulingIgnoredDuringExecution", super::affinity::PREFERRED, List(&PREFERRED_NODE)),
]);
static POD_TERM: Struct = Struct(&[
    ("LabelSelector", "labelSelector", Pointer(&LABEL_SELECTOR)),
    ("Namespaces", "namespaces", Any),
    ("TopologyKey", "topologyKey", Str),
    ("NamespaceSelector", "namespaceSelector", Pointer(&LABEL_SELECTOR)),
    ("MatchLabelKeys", "matchLabelKeys", Any),
    ("MismatchLabelKeys", "mismatchLabelKeys", Any),
]);
static WEIGHTED_POD_TERM: Struct =
    Struct(&[("Weight", "weight", Int), ("PodAffinityTerm", "podAffinityTerm", Inner(&POD_TERM))]);
static POD_AFFINITY: Struct = Struct(&[
    ("RequiredDuringSchedulingIgnoredDuringExecution", super::affinity::REQUIRED, List(&POD_TERM)),
    ("PreferredDuringSchedulingIgnoredDuringExecution", super::affinity::PREFERRED, List(&WEIGHTED_POD_TERM)),
]);
static AFFINITY: Struct = Struct(&[
    ("NodeAffinity", "nodeAffinity", Pointer(&NODE_AFFINITY)),
    ("PodAffinity", "podAffinity", Pointer(&POD_AFFINITY)),
    ("PodAntiAffinity", "podAntiAffinity", Pointer(&POD_AFFINITY)),
]);
static TOLERATION: Struct = Struct(&[
    ("Key", "key", Str),
    ("Operator", "operator", Str),
    ("Value", "value", Str),
    ("Effect", "effect", Str),
    ("TolerationSeconds", "tolerationSeconds", Any),
]);
static HOST_ALIAS: Struct = Struct(&[("IP", "ip", Str), ("Hostnames", "hostnames", Any)]);
static DNS_OPTION: Struct = Struct(&[("Name", "name", Str), ("Value", "value", Any)]);
static DNS: Struct = Struct(&[
    ("Nameservers", "nameservers", Any),
    ("Searches", "searches", Any),
    ("Options", "options", List(&DNS_OPTION)),
]);
static READINESS_GATE: Struct = Struct(&[("ConditionType", "conditionType", Str)]);
static SPREAD: Struct = Struct(&[
    ("MaxSkew", "maxSkew", Int),
    ("TopologyKey", "topologyKey", Str),
    ("WhenUnsatisfiable", "whenUnsatisfiable", Str),
    ("LabelSelector", "labelSelector", Pointer(&LABEL_SELECTOR)),
    ("MinDomains", "minDomains", Any),
    ("NodeAffinityPolicy", "nodeAffinityPolicy", Any),
    ("NodeTaintsPolicy", "nodeTaintsPolicy", Any),
    ("MatchLabelKeys", "matchLabelKeys", Any),
]);
static OS: Struct = Struct(&[("Name", "name", Str)]);
static KEY_TO_PATH: Struct = Struct(&[("Key", "key", Str), ("Path", "path", Str), ("Mode", "mode", Any)]);
static DOWNWARD_FILE: Struct = Struct(&[
    ("Path", "path", Str),
    ("FieldRef", "fieldRef", Pointer(&FIELD_REF)),
    ("ResourceFieldRef", "resourceFieldRef", Pointer(&RESOURCE_REF)),
    ("Mode", "mode", Any),
]);
static OBJECT_PROJECTION: Struct =
    Struct(&[("Name", "name", Str), ("Items", "items", List(&KEY_TO_PATH)), ("Optional", "optional", Any)]);
static TOKEN: Struct =
    Struct(&[("Audience", "audience", Str), ("ExpirationSeconds", "expirationSeconds", Int), ("Path", "path", Str)]);
static DOWNWARD_SOURCE: Struct = Struct(&[("Items", "items", List(&DOWNWARD_FILE))]);
static PROJECTION: Struct = Struct(&[
    ("Secret", "secret", Pointer(&OBJECT_PROJECTION)),
    ("DownwardAPI", "downwardAPI", Pointer(&DOWNWARD_SOURCE)),
    ("ConfigMap", "configMap", Pointer(&OBJECT_PROJECTION)),
    ("ServiceAccountToken", "serviceAccountToken", Pointer(&TOKEN)),
    ("ClusterTrustBundle", "clusterTrustBundle", Any),
    ("PodCertificate", "podCertificate", Any),
]);
static PROJECTED: Struct = Struct(&[("Sources", "sources", List(&PROJECTION)), ("DefaultMode", "defaultMode", Any)]);
static HOST_PATH: Struct = Struct(&[("Path", "path", Str), ("Type", "type", Any)]);
static EMPTY_DIR: Struct = Struct(&[("Medium", "medium", Str), ("SizeLimit", "sizeLimit", QuantityPointer)]);
static SECRET: Struct = Struct(&[
    ("SecretName", "secretName", Str),
    ("Items", "items", List(&KEY_TO_PATH)),
    ("DefaultMode", "defaultMode", Any),
    ("Optional", "optional", Any),
]);
static CONFIG_MAP: Struct = Struct(&[
    ("Name", "name", Str),
    ("Items", "items", List(&KEY_TO_PATH)),
    ("DefaultMode", "defaultMode", Any),
    ("Optional", "optional", Any),
]);
static DOWNWARD: Struct = Struct(&[("Items", "items", List(&DOWNWARD_FILE)), ("DefaultMode", "defaultMode", Any)]);
static CLAIM: Struct = Struct(&[("ClaimName", "claimName", Str), ("ReadOnly", "readOnly", Bool)]);
static NFS: Struct = Struct(&[("Server", "server", Str), ("Path", "path", Str), ("ReadOnly", "readOnly", Bool)]);
static CSI: Struct = Struct(&[
    ("Driver", "driver", Str),
    ("ReadOnly", "readOnly", Any),
    ("FSType", "fsType", Any),
    ("VolumeAttributes", "volumeAttributes", Any),
    ("NodePublishSecretRef", "nodePublishSecretRef", Pointer(&LOCAL_REF)),
]);
static IMAGE: Struct = Struct(&[("Reference", "reference", Str), ("PullPolicy", "pullPolicy", Str)]);
static FLEX: Struct = Struct(&[
    ("Driver", "driver", Str),
    ("FSType", "fsType", Str),
    ("SecretRef", "secretRef", Pointer(&LOCAL_REF)),
    ("ReadOnly", "readOnly", Bool),
    ("Options", "options", Any),
]);
static VOLUME: Struct = Struct(&[
    ("Name", "name", Str),
    ("HostPath", "hostPath", Pointer(&HOST_PATH)),
    ("EmptyDir", "emptyDir", Pointer(&EMPTY_DIR)),
    ("GCEPersistentDisk", "gcePersistentDisk", Any),
    ("AWSElasticBlockStore", "awsElasticBlockStore", Any),
    ("GitRepo", "gitRepo", Any),
    ("Secret", "secret", Pointer(&SECRET)),
    ("NFS", "nfs", Pointer(&NFS)),
    ("ISCSI", "iscsi", Any),
    ("Glusterfs", "glusterfs", Any),
    ("PersistentVolumeClaim", "persistentVolumeClaim", Pointer(&CLAIM)),
    ("RBD", "rbd", Any),
    ("Quobyte", "quobyte", Any),
    ("FlexVolume", "flexVolume", Pointer(&FLEX)),
    ("Cinder", "cinder", Any),
    ("CephFS", "cephfs", Any),
    ("Flocker", "flocker", Any),
    ("DownwardAPI", "downwardAPI", Pointer(&DOWNWARD)),
    ("FC", "fc", Any),
    ("AzureFile", "azureFile", Any),
    ("ConfigMap", "configMap", Pointer(&CONFIG_MAP)),
    ("VsphereVolume", "vsphereVolume", Any),
    ("AzureDisk", "azureDisk", Any),
    ("PhotonPersistentDisk", "photonPersistentDisk", Any),
    ("Projected", "projected", Pointer(&PROJECTED)),
    ("PortworxVolume", "portworxVolume", Any),
    ("ScaleIO", "scaleIO", Any),
    ("StorageOS", "storageos", Any),
    ("CSI", "csi", Pointer(&CSI)),
    ("Ephemeral", "ephemeral", Any),
    ("Image", "image", Pointer(&IMAGE)),
]);
static SPEC: Struct = Struct(&[
    ("Volumes", "volumes", List(&VOLUME)),
    ("InitContainers", "initContainers", List(&CONTAINER)),
    ("Containers", "containers", List(&CONTAINER)),
    ("EphemeralContainers", "ephemeralContainers", List(&EPHEMERAL_CONTAINER)),
    ("RestartPolicy", "restartPolicy", Str),
    ("TerminationGracePeriodSeconds", "terminationGracePeriodSeconds", Any),
    ("ActiveDeadlineSeconds", "activeDeadlineSeconds", Any),
    ("DNSPolicy", "dnsPolicy", Str),
    ("NodeSelector", "nodeSelector", Any),
    ("ServiceAccountName", "serviceAccountName", Str),
    ("AutomountServiceAccountToken", "automountServiceAccountToken", Any),
    ("NodeName", "nodeName", Str),
    ("SecurityContext", "securityContext", Pointer(&CONTEXT)),
    ("ImagePullSecrets", "imagePullSecrets", List(&LOCAL_REF)),
    ("Hostname", "hostname", Str),
    ("Subdomain", "subdomain", Str),
    ("SetHostnameAsFQDN", "setHostnameAsFQDN", Any),
    ("Affinity", "affinity", Pointer(&AFFINITY)),
    ("SchedulerName", "schedulerName", Str),
    ("Tolerations", "tolerations", List(&TOLERATION)),
    ("HostAliases", "hostAliases", List(&HOST_ALIAS)),
    ("PriorityClassName", "priorityClassName", Str),
    ("Priority", "priority", Any),
    ("PreemptionPolicy", "preemptionPolicy", Any),
    ("DNSConfig", "dnsConfig", Pointer(&DNS)),
    ("ReadinessGates", "readinessGates", List(&READINESS_GATE)),
    ("RuntimeClassName", "runtimeClassName", Any),
    ("Overhead", "overhead", Quantities),
    ("EnableServiceLinks", "enableServiceLinks", Any),
    ("TopologySpreadConstraints", "topologySpreadConstraints", List(&SPREAD)),
    ("OS", "os", Pointer(&OS)),
    ("SchedulingGates", "schedulingGates", List(&LOCAL_REF)),
    ("ResourceClaims", "resourceClaims", List(&super::spec::RESOURCE_CLAIM)),
    ("Resources", "resources", Pointer(&RESOURCES)),
    ("HostnameOverride", "hostnameOverride", Any),
    ("SchedulingGroup", "schedulingGroup", Any),
]);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flex_volume_secret_renders_as_local_reference() {
        let rendered = render(&json!({"volumes": [{"flexVolume": {"secretRef": {"name": "s"}}}]}));
        assert!(rendered.contains(r#""SecretRef":{"Name":"s"},"#), "{rendered}");
    }
}
