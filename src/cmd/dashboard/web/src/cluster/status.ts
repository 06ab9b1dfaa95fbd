/** Summarizes the status of objects in the words that kubectl uses. */

import type {
  Condition,
  ContainerStatus,
  KubeEvent,
  KubeObject,
  Member,
  Node,
  Pod,
  PodTemplate,
  Workload,
} from "./types";

export type Tone = "good" | "pending" | "bad" | "neutral";

export interface Status {
  text: string;
  tone: Tone;
}

const TERMINATING: Status = { text: "Terminating", tone: "neutral" };
const STARTING_REASONS = ["ContainerCreating", "PodInitializing"];

function condition(object: { status?: { conditions?: Condition[] } }, type: string): Condition | undefined {
  return object.status?.conditions?.find((candidate) => candidate.type === type);
}

export function containerStatus(status: ContainerStatus | undefined): Status {
  const { running, waiting, terminated } = status?.state ?? {};
  if (running) return { text: "Running", tone: status?.ready ? "good" : "pending" };
  if (terminated) {
    const { reason, exitCode } = terminated;
    return { text: reason || `ExitCode:${exitCode}`, tone: exitCode === 0 ? "neutral" : "bad" };
  }
  const reason = waiting?.reason;
  return { text: reason || "Waiting", tone: !reason || STARTING_REASONS.includes(reason) ? "pending" : "bad" };
}

/** Describes how the container's latest run has ended, unless it succeeded. */
export function lastExit(status: ContainerStatus | undefined): string | undefined {
  const terminated = status?.state?.terminated ?? status?.lastState?.terminated;
  if (!terminated || terminated.exitCode === 0) return undefined;
  return [`Exit code ${terminated.exitCode}`, terminated.reason, terminated.message].filter(Boolean).join(", ");
}

export function podStatus(pod: Pod): Status {
  const { phase = "Pending", reason, initContainerStatuses = [], containerStatuses = [] } = pod.status ?? {};
  if (pod.metadata.deletionTimestamp) return TERMINATING;
  if (phase === "Succeeded") return { text: "Completed", tone: "neutral" };
  if (reason) return { text: reason, tone: "bad" };

  const failingInit = initContainerStatuses.map(containerStatus).find(({ tone }) => tone === "bad");
  if (failingInit) return { ...failingInit, text: `Init:${failingInit.text}` };
  const containers = containerStatuses.map(containerStatus);
  const failing = containers.find(({ tone }) => tone === "bad");
  if (failing) return failing;

  if (phase === "Running") return { text: phase, tone: isPodReady(pod) ? "good" : "pending" };
  if (phase !== "Pending") return { text: phase, tone: "bad" };
  const scheduled = condition(pod, "PodScheduled");
  return { text: (scheduled?.status === "False" && scheduled.reason) || containers[0]?.text || phase, tone: "pending" };
}

export function isPodReady(pod: Pod): boolean {
  return condition(pod, "Ready")?.status === "True";
}

export function containerStatuses({ status }: Pod): ContainerStatus[] {
  return [status?.initContainerStatuses, status?.containerStatuses, status?.ephemeralContainerStatuses].flatMap(
    (statuses) => statuses ?? [],
  );
}

export function podContainers({ spec }: Pod) {
  return [...spec.containers, ...(spec.initContainers ?? []), ...(spec.ephemeralContainers ?? [])];
}

/** Counts ready containers, including sidecars. */
export function podReadiness(pod: Pod): string {
  const sidecars = pod.spec.initContainers?.filter(({ restartPolicy }) => restartPolicy === "Always") ?? [];
  const names = [...pod.spec.containers, ...sidecars].map(({ name }) => name);
  return `${containerStatuses(pod).filter(({ name, ready }) => ready && names.includes(name)).length}/${names.length}`;
}

export function podRestarts(pod: Pod): number {
  return containerStatuses(pod).reduce((sum, { restartCount }) => sum + restartCount, 0);
}

/** Returns the ready and desired Pods, or the completions of a Job. */
export function replicaCounts({ kind, spec, status = {} }: Workload): [number, number] | undefined {
  if (kind === "CronJob") return undefined;
  if (kind === "Job") return [status.succeeded ?? 0, spec.completions ?? 1];
  if (kind === "DaemonSet") return [status.numberReady ?? 0, status.desiredNumberScheduled ?? 0];
  return [status.readyReplicas ?? 0, spec.replicas ?? 1];
}

/** Returns the revision of a Deployment's ReplicaSet, and 0 for any other object. */
export function revisionOf({ metadata }: KubeObject): number {
  return Number(metadata.annotations?.["deployment.kubernetes.io/revision"] ?? 0);
}

export function templateOf({ spec }: Workload): PodTemplate | undefined {
  return spec.template ?? spec.jobTemplate?.spec.template;
}

export function imagesOf(template: PodTemplate | undefined): string {
  return template?.spec.containers.map(({ image }) => image).join(", ") ?? "";
}

export function nodeStatus(node: Node): Status {
  if (condition(node, "Ready")?.status !== "True") return { text: "NotReady", tone: "bad" };
  return node.spec?.unschedulable ? { text: "Cordoned", tone: "pending" } : { text: "Ready", tone: "good" };
}

export function nodeIp(node: Node): string {
  return node.status?.addresses?.find(({ type }) => type === "InternalIP")?.address ?? "";
}

export function memberStatus({ corrupt, silent, leader, voter }: Member): Status {
  const role = leader ? "Leader" : voter ? "Voter" : "Learner";
  if (corrupt || silent) return { text: `${role}, ${corrupt ? "corrupt" : "unreachable"}`, tone: "bad" };
  return { text: role, tone: voter ? "good" : "neutral" };
}

export function eventTime(event: KubeEvent): string {
  return event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp;
}

/** Returns the latest Event of each container of `pods`, newest first. Terminating Pods are left out. */
export function latestEvents(events: KubeEvent[], pods: Pod[]): KubeEvent[] {
  const uids = new Set(pods.filter(({ metadata }) => !metadata.deletionTimestamp).map(({ metadata }) => metadata.uid));
  // Timestamps have whole seconds. The name ends in the nanoseconds of the first occurrence.
  const order = (event: KubeEvent) => `${eventTime(event)} ${event.metadata.name}`;
  const newestFirst = (one: KubeEvent, other: KubeEvent) => (order(one) < order(other) ? 1 : -1);

  const latest = new Map<string, KubeEvent>();
  for (const event of [...events].sort(newestFirst)) {
    const { uid = "", fieldPath } = event.involvedObject;
    const key = `${uid}/${fieldPath}`;
    if (uids.has(uid) && !latest.has(key)) latest.set(key, event);
  }
  return [...latest.values()];
}
