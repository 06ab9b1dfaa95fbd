/**
 * Finds the workloads whose newest revision is failing, by the rule of `revisionFailing` in `coracle status`. The page
 * evaluates it on its watches, because the CLI would list all Pods for each refresh. `test/browser.ts` compares the two.
 */

import { useMemo } from "preact/hooks";
import { useList } from "./hooks";
import type { Selection } from "./informer";
import { controllerOf } from "./kinds";
import { isPodReady, revisionOf, type Status, workloadStatus } from "./status";
import type { KubeEvent, Pod, Workload } from "./types";

/** A condition of the Pod supersedes these Events. */
const BROKER_REASONS = ["BrokerUnavailable", "BrokerLimited"];

export type StatusOf = (workload: Workload) => Status;

/** Returns the status function for the workloads whose Pods and ReplicaSets are in `selection`. */
export function useWorkloadStatus(selection: Selection | undefined): StatusOf {
  const pods = useList("Pod", selection).items;
  const sets = useList("ReplicaSet", selection).items;
  const warnings = useList(
    "Event",
    selection && { namespace: selection.namespace, fieldSelector: "type=Warning" },
  ).items;

  return useMemo(() => {
    const failing = failingWorkloads(pods, sets, warnings);
    return (workload: Workload) => workloadStatus(workload, failing.has(workload.metadata.uid));
  }, [pods, sets, warnings]);
}

/** Returns the UIDs of the controllers of failing Pods, and of the Deployments whose newest ReplicaSet is among them. */
export function failingWorkloads(pods: Pod[], sets: Workload[], warnings: KubeEvent[]): Set<string | undefined> {
  const objectsOf = (events: KubeEvent[]) => new Set(events.map(({ involvedObject }) => involvedObject.uid));
  const warned = objectsOf(warnings.filter(({ reason = "" }) => !BROKER_REASONS.includes(reason)));
  const withFailedRequests = objectsOf(warnings.filter(({ reason }) => reason === "RequestsFailed"));

  const isFailing = (pod: Pod) => {
    const { uid, deletionTimestamp } = pod.metadata;
    if (deletionTimestamp) return false;
    // A ready Pod has overcome the warnings of its start.
    if (isPodReady(pod)) return withFailedRequests.has(uid);
    return warned.has(uid) || pod.status?.containerStatuses?.some(({ restartCount }) => restartCount > 0);
  };
  const failing = new Set(pods.filter(isFailing).map((pod) => controllerOf(pod)?.uid));

  const oldestFirst = [...sets].sort((one, other) => revisionOf(one) - revisionOf(other));
  const newestByDeployment = new Map(oldestFirst.map((set) => [controllerOf(set)?.uid, set.metadata.uid]));
  for (const [deployment, set] of newestByDeployment) {
    if (failing.has(set)) failing.add(deployment);
  }
  return failing;
}
