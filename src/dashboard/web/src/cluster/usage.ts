/** CPU and memory usage from the resource metrics API. */

import { parseQuantity } from "../format";
import { ApiError, request, withQuery } from "./api";
import type { Selection } from "./informer";
import { namespacePath } from "./kinds";

export interface Usage {
  cores: number;
  bytes: number;
}

/** Usage by {@link usageKey}. Objects that are not running are absent. */
export type UsageByObject = Map<string, Usage>;

interface Metrics {
  metadata: { name: string; namespace?: string };
  usage?: { cpu: string; memory: string };
  containers?: { usage: { cpu: string; memory: string } }[];
}

/** The API scrapes the kubelets for each request, so the page does not poll it for more Pods than this. */
export const USAGE_PODS_MAX = 1000;
export const USAGE_INTERVAL_MS = 5000;

export function usageKey({ metadata }: Metrics): string {
  return `${metadata.namespace ?? ""}/${metadata.name}`;
}

export function totalUsage(usages: Usage[]): Usage {
  const sum = (field: keyof Usage) => usages.reduce((total, usage) => total + usage[field], 0);
  return { cores: sum("cores"), bytes: sum("bytes") };
}

export async function loadUsage(resource: "nodes" | "pods", selection: Selection, signal: AbortSignal) {
  const { namespace, ...selectors } = selection;
  const path = withQuery(`/apis/metrics.k8s.io/v1beta1${namespacePath(namespace)}/${resource}`, selectors);
  const { items } = await request<{ items: Metrics[] | null }>(path, { signal }).catch((error) => {
    // The API is not served until the cluster has a node.
    if (error instanceof ApiError && error.code === 404) return { items: [] };
    throw error;
  });

  const byObject: UsageByObject = new Map();
  for (const item of items ?? []) {
    const parts = (item.containers ?? [item]).map(({ usage }) => ({
      cores: parseQuantity(usage?.cpu),
      bytes: parseQuantity(usage?.memory),
    }));
    byObject.set(usageKey(item), totalUsage(parts));
  }
  return byObject;
}
