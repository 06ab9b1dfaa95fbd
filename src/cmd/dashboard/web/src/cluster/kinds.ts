/** The kinds that the page reads, and their API paths. */

import type { KubeEvent, KubeObject, LabelSelector, Node, Pod, Service, Workload } from "./types";

export interface ObjectTypes {
  Namespace: KubeObject;
  Node: Node;
  Pod: Pod;
  Service: Service;
  Ingress: KubeObject;
  Event: KubeEvent;
  Deployment: Workload;
  StatefulSet: Workload;
  DaemonSet: Workload;
  ReplicaSet: Workload;
  CronJob: Workload;
  Job: Workload;
}

export type Kind = keyof ObjectTypes;

export const WORKLOAD_KINDS = ["Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "CronJob", "Job"] as const;
export type WorkloadKind = (typeof WORKLOAD_KINDS)[number];

/** The kinds that have a page of their own. */
export const DETAIL_KINDS = ["Node", "Pod", ...WORKLOAD_KINDS] as const;
export type DetailKind = (typeof DETAIL_KINDS)[number];

export function groupOf(kind: Kind): string {
  if (kind === "Job" || kind === "CronJob") return "batch";
  if (kind === "Ingress") return "networking.k8s.io";
  return ["Namespace", "Node", "Pod", "Service", "Event"].includes(kind) ? "" : "apps";
}

export function apiVersionOf(kind: Kind): string {
  return groupOf(kind) ? `${groupOf(kind)}/v1` : "v1";
}

export function resourceOf(kind: Kind): string {
  return kind === "Ingress" ? "ingresses" : `${kind.toLowerCase()}s`;
}

/** Returns the kind of a reference if it has a page. A custom resource may share its name with a built-in kind. */
export function detailKindOf(reference: { apiVersion?: string; kind?: string }): DetailKind | undefined {
  const { kind, apiVersion } = reference;
  return DETAIL_KINDS.find((known) => known === kind && (!apiVersion || apiVersion === apiVersionOf(known)));
}

export function namespacePath(namespace: string | undefined): string {
  return namespace ? `/namespaces/${encodeURIComponent(namespace)}` : "";
}

export function collectionPath(kind: Kind, namespace?: string): string {
  return `/${groupOf(kind) ? "apis" : "api"}/${apiVersionOf(kind)}${namespacePath(namespace)}/${resourceOf(kind)}`;
}

export function objectPath(kind: Kind, { metadata }: KubeObject): string {
  return `${collectionPath(kind, metadata.namespace)}/${encodeURIComponent(metadata.name)}`;
}

export function fieldEquals(field: string, value: string): string {
  return `${field}=${value.replace(/[\\,=]/g, "\\$&")}`;
}

export function formatSelector(selector: LabelSelector | undefined): string {
  const labels = Object.entries(selector?.matchLabels ?? {}).map(([key, value]) => `${key}=${value}`);
  const expressions = (selector?.matchExpressions ?? []).map(({ key, operator, values = [] }) => {
    if (operator === "Exists") return key;
    return operator === "DoesNotExist" ? `!${key}` : `${key} ${operator.toLowerCase()} (${values.join(",")})`;
  });
  return [...labels, ...expressions].join(",");
}

export function controllerOf(object: KubeObject | undefined) {
  return object?.metadata.ownerReferences?.find((owner) => owner.controller);
}

export function isControlledBy(object: KubeObject, owner: KubeObject): boolean {
  return controllerOf(object)?.uid === owner.metadata.uid;
}
