/** The writes that the page performs. Each names the object's UID, so it cannot hit a successor of the same name. */

import { request, requestWorkload } from "./api";
import { groupOf, type Kind, objectPath, resourceOf, type WorkloadKind } from "./kinds";
import type { KubeObject, Workload } from "./types";

const MERGE_PATCH = "application/merge-patch+json";
const APP_LABEL = "coracle.dev/app";

export interface Access {
  verb: string;
  kind: Kind;
  subresource?: string;
  namespace?: string;
  name?: string;
}

/** Like `kubectl auth can-i`. */
export async function isAllowed({ kind, ...attributes }: Access, signal?: AbortSignal): Promise<boolean> {
  const resourceAttributes = { ...attributes, group: groupOf(kind), resource: resourceOf(kind) };
  const body = { apiVersion: "authorization.k8s.io/v1", kind: "SelfSubjectAccessReview", spec: { resourceAttributes } };
  const path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
  return (await request<{ status: { allowed: boolean } }>(path, { method: "POST", body, signal })).status.allowed;
}

/** Like `kubectl auth whoami`. */
export async function currentUser(signal: AbortSignal): Promise<string> {
  const body = { apiVersion: "authentication.k8s.io/v1", kind: "SelfSubjectReview" };
  const path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
  const review = await request<{ status: { userInfo: { username: string } } }>(path, { method: "POST", body, signal });
  return review.status.userInfo.username;
}

function patch(path: string, body: unknown): Promise<unknown> {
  return request(`${path}?fieldManager=coracle-dashboard`, { method: "PATCH", contentType: MERGE_PATCH, body });
}

/** Fails, like `coracle scale`, if an autoscaler would undo the change. */
export async function scale(kind: WorkloadKind, workload: Workload, replicas: number) {
  await requestWorkload("autoscaling", workload, { query: { replicas } });
  const body = { metadata: { uid: workload.metadata.uid }, spec: { replicas } };
  return patch(`${objectPath(kind, workload)}/scale`, body);
}

/** Like `kubectl rollout restart`. */
export function restart(kind: WorkloadKind, workload: Workload) {
  const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() };
  const body = { metadata: { uid: workload.metadata.uid }, spec: { template: { metadata: { annotations } } } };
  return patch(objectPath(kind, workload), body);
}

/** Whether `coracle run` has created the object, along with others of the same name. */
export function isApp({ kind, metadata }: KubeObject): boolean {
  return ["Deployment", "Job"].includes(kind) && metadata.labels?.[APP_LABEL] === metadata.name;
}

/** An app is deleted as by `coracle delete`. */
export async function remove(kind: Kind, object: KubeObject) {
  const query = { uid: object.metadata.uid };
  if (isApp(object) && (await requestWorkload("app", object, { method: "DELETE", query })).deleted) return;

  const body = { propagationPolicy: "Background", preconditions: { uid: object.metadata.uid } };
  await request(objectPath(kind, object), { method: "DELETE", body });
}
