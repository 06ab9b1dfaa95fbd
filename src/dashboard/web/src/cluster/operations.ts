/** The writes that the page performs. Each names the object's UID, so it cannot hit a successor of the same name. */

import { request } from "./api";
import { groupOf, type Kind, objectPath, resourceOf, type WorkloadKind } from "./kinds";
import type { ControllerRevision, KubeObject, PodTemplate, Workload } from "./types";

const REVISION = "deployment.kubernetes.io/revision";
const CHANGE_CAUSE = "kubernetes.io/change-cause";
const MERGE_PATCH = "application/merge-patch+json";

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
export async function currentUser(): Promise<string> {
  const body = { apiVersion: "authentication.k8s.io/v1", kind: "SelfSubjectReview" };
  const path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
  const review = await request<{ status: { userInfo: { username: string } } }>(path, { method: "POST", body });
  return review.status.userInfo.username;
}

function patch(path: string, contentType: string, body: unknown): Promise<unknown> {
  return request(`${path}?fieldManager=coracle-dashboard`, { method: "PATCH", contentType, body });
}

export function scale(kind: WorkloadKind, workload: Workload, replicas: number) {
  const body = { metadata: { uid: workload.metadata.uid }, spec: { replicas } };
  return patch(`${objectPath(kind, workload)}/scale`, MERGE_PATCH, body);
}

/** Like `kubectl rollout restart`. */
export function restart(kind: WorkloadKind, workload: Workload) {
  const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() };
  const body = { metadata: { uid: workload.metadata.uid }, spec: { template: { metadata: { annotations } } } };
  return patch(objectPath(kind, workload), MERGE_PATCH, body);
}

export function remove(kind: Kind, object: KubeObject) {
  const body = { propagationPolicy: "Background", preconditions: { uid: object.metadata.uid } };
  return request(objectPath(kind, object), { method: "DELETE", body });
}

export interface Revision {
  number: number;
  template: PodTemplate | undefined;
  changeCause: string | undefined;
  source: Workload | ControllerRevision;
}

/** Reads a revision from a Deployment's ReplicaSet, or from a ControllerRevision. */
export function revisionOf(source: Workload | ControllerRevision): Revision {
  const { annotations = {} } = source.metadata;
  const common = { source, changeCause: annotations[CHANGE_CAUSE] };
  if ("revision" in source) return { ...common, number: source.revision, template: source.data?.spec?.template };
  return { ...common, number: Number(annotations[REVISION] ?? 0), template: source.spec.template };
}

/** Like `kubectl rollout undo --to-revision`. */
export async function rollBack(kind: WorkloadKind, workload: Workload, { source, template, changeCause }: Revision) {
  const [path, { uid }] = [objectPath(kind, workload), workload.metadata];
  if ("revision" in source) {
    await patch(path, "application/strategic-merge-patch+json", { ...source.data, metadata: { uid } });
    return;
  }

  const restored = structuredClone(template);
  delete restored?.metadata?.labels?.["pod-template-hash"];
  const causePath = `/metadata/annotations/${CHANGE_CAUSE.replace("/", "~1")}`;
  await patch(path, "application/json-patch+json", [
    { op: "test", path: "/metadata/uid", value: uid },
    { op: "replace", path: "/spec/template", value: restored },
    // `remove` fails on a missing key, so the key is added first.
    { op: "add", path: causePath, value: changeCause ?? "" },
    ...(changeCause ? [] : [{ op: "remove", path: causePath }]),
  ]);
}
