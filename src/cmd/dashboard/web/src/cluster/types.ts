/** The fields of Kubernetes objects that the page reads. */

export interface OwnerReference {
  apiVersion: string;
  kind: string;
  name: string;
  uid: string;
  controller?: boolean;
}

export interface Metadata {
  name: string;
  namespace?: string;
  uid: string;
  resourceVersion: string;
  generation?: number;
  creationTimestamp: string;
  deletionTimestamp?: string;
  labels?: Record<string, string>;
  annotations?: Record<string, string>;
  ownerReferences?: OwnerReference[];
  managedFields?: unknown;
}

export interface KubeObject {
  apiVersion: string;
  kind: string;
  metadata: Metadata;
}

export interface Condition {
  type: string;
  status: string;
  reason?: string;
  message?: string;
  lastTransitionTime?: string;
}

export interface LabelSelector {
  matchLabels?: Record<string, string>;
  matchExpressions?: { key: string; operator: "In" | "NotIn" | "Exists" | "DoesNotExist"; values?: string[] }[];
}

export interface Container {
  name: string;
  image?: string;
  restartPolicy?: string;
  volumeMounts?: { name: string; mountPath: string }[];
}

interface Termination {
  reason?: string;
  message?: string;
  exitCode: number;
}

export interface ContainerStatus {
  name: string;
  ready: boolean;
  restartCount: number;
  lastState?: { terminated?: Termination };
  state?: {
    running?: { startedAt?: string };
    waiting?: { reason?: string; message?: string };
    terminated?: Termination;
  };
}

export interface PodSpec {
  nodeName?: string;
  serviceAccountName?: string;
  containers: Container[];
  initContainers?: Container[];
  ephemeralContainers?: Container[];
  /** Each has one more key, which names its type. */
  volumes?: { name: string }[];
}

export interface Pod extends KubeObject {
  spec: PodSpec;
  status?: {
    phase?: string;
    reason?: string;
    podIP?: string;
    hostIP?: string;
    qosClass?: string;
    conditions?: Condition[];
    containerStatuses?: ContainerStatus[];
    initContainerStatuses?: ContainerStatus[];
    ephemeralContainerStatuses?: ContainerStatus[];
  };
}

export interface PodTemplate {
  metadata?: Pick<Metadata, "labels" | "annotations">;
  spec: PodSpec;
}

/** The union of the kinds that create Pods. */
export interface Workload extends KubeObject {
  spec: {
    replicas?: number;
    completions?: number;
    paused?: boolean;
    schedule?: string;
    selector?: LabelSelector;
    template?: PodTemplate;
    jobTemplate?: { spec: { template: PodTemplate } };
  };
  status?: {
    readyReplicas?: number;
    desiredNumberScheduled?: number;
    numberReady?: number;
    succeeded?: number;
    conditions?: Condition[];
  };
}

export interface Service extends KubeObject {
  spec: { selector?: Record<string, string>; ports?: { port: number }[] };
}

export interface Node extends KubeObject {
  spec?: { unschedulable?: boolean; podCIDR?: string; taints?: { key: string; effect: string }[] };
  status?: {
    conditions?: Condition[];
    addresses?: { type: string; address: string }[];
    allocatable?: Record<string, string>;
    nodeInfo?: { kubeletVersion: string; architecture: string; osImage: string; kernelVersion: string };
  };
}

export interface KubeEvent extends KubeObject {
  type?: string;
  reason?: string;
  message?: string;
  count?: number;
  lastTimestamp?: string;
  eventTime?: string;
  series?: { count?: number; lastObservedTime?: string };
  involvedObject: Partial<Record<"apiVersion" | "kind" | "namespace" | "name" | "uid" | "fieldPath", string>>;
}

/** A Raft member, from `/coracle/v1/members`. */
export interface Member {
  id: number;
  server: { name: string; api_address: string };
  leader: boolean;
  voter: boolean;
  corrupt?: boolean;
  silent?: boolean;
}
