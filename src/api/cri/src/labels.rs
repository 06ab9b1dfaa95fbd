//! Labels and annotations that the kubelet puts on sandboxes, containers and images.
//!
//! Keys outside `coracle.dev/` are Kubernetes' own, so tools such as crictl show Pods by name. A restarted kubelet
//! rebuilds its state from them, and the runtime reads from them what CRI has no field for.

/// Label: the Pod's name.
pub const POD_NAME: &str = "io.kubernetes.pod.name";
/// Label: the Pod's namespace.
pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
/// Label: the Pod's UID.
pub const POD_UID: &str = "io.kubernetes.pod.uid";
/// Label: the container's name in the Pod spec.
pub const CONTAINER_NAME: &str = "io.kubernetes.container.name";
/// Annotation: the hash of the container's spec.
pub const CONTAINER_HASH: &str = "io.kubernetes.container.hash";
/// Annotation: the container's restart count, including the restart that created this instance.
pub const CONTAINER_RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
/// Annotation: the container's `terminationMessagePath`.
pub const CONTAINER_TERMINATION_MESSAGE_PATH: &str = "io.kubernetes.container.terminationMessagePath";
/// Annotation: `File` or `FallbackToLogsOnError`.
pub const CONTAINER_TERMINATION_MESSAGE_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
/// Annotation: `containers[].ports` as JSON. This is the runtime's only source for them.
pub const CONTAINER_PORTS: &str = "io.kubernetes.container.ports";
/// Annotation: the container's preStop hook, as JSON.
pub const CONTAINER_PRE_STOP_HANDLER: &str = "io.kubernetes.container.preStopHandler";
/// Annotation: the Pod's termination grace period.
pub const POD_TERMINATION_GRACE_PERIOD: &str = "io.kubernetes.pod.terminationGracePeriod";
/// Pod annotation: when this kubelet first saw the Pod.
pub const CONFIG_SEEN: &str = "kubernetes.io/config.seen";
/// Pod annotation: the Pod's source, which is `api` for the API server.
pub const CONFIG_SOURCE: &str = "kubernetes.io/config.source";
/// Sandbox annotation: a JSON list of the images of all the Pod's containers, so that the runtime can prepare the
/// sandbox for Wasm or Linux containers. Coracle extension.
pub const POD_IMAGES: &str = "coracle.dev/images";
/// Sandbox annotation: the name of the Pod's top-level controller, or else of the Pod. Coracle extension.
pub const POD_WORKLOAD: &str = "coracle.dev/workload";
/// Sandbox annotation: the node's name, if the Pod belongs to a DaemonSet. Coracle extension.
pub const POD_DAEMON_NODE: &str = "coracle.dev/daemon-node";
/// Key in the verbose `ImageStatus` info during a pull or import: an encoded [`crate::PullProgress`]. Coracle extension.
pub const PULL_PROGRESS: &str = "coracle.dev/pull-progress";
/// Annotation in the `spec` of `ImageStatus`: the damage that a pull should repair. The image can be used meanwhile.
/// Coracle extension.
pub const IMAGE_DAMAGE: &str = "coracle.dev/damage";
/// Key in the verbose `ImageStatus` info of a Wasm image: the imports and exports of its binaries, as a JSON object by
/// name. Coracle extension.
pub const IMAGE_INTERFACES: &str = "coracle.dev/interfaces";
/// Image volume annotation: the `subPath` to mount. CRI has no field for it before Kubernetes 1.33. Coracle extension.
pub const IMAGE_SUB_PATH: &str = "coracle.dev/image-part";
