/** The tables of nodes, workloads, Pods and events. */

import { useMemo } from "preact/hooks";
import { type StatusOf, useWorkloadStatus } from "../cluster/health";
import { useList, usePoll } from "../cluster/hooks";
import type { Selection, Snapshot } from "../cluster/informer";
import { controllerOf, detailKindOf, WORKLOAD_KINDS } from "../cluster/kinds";
import * as status from "../cluster/status";
import type { KubeEvent, KubeObject, Node, Pod, Workload } from "../cluster/types";
import { loadUsage, USAGE_INTERVAL_MS, USAGE_PODS_MAX, type UsageByObject, usageKey } from "../cluster/usage";
import { Age, Badge, ErrorNotice, ObjectLink } from "../components/common";
import { type Column, DataTable } from "../components/table";
import { formatBytes, formatCores, parseQuantity } from "../format";
import { type Reference, referenceHref } from "../route";

export function referenceTo({ apiVersion, kind, metadata }: KubeObject): Reference {
  return { apiVersion, kind, namespace: metadata.namespace, name: metadata.name };
}

const hrefOf = (object: KubeObject) => referenceHref(referenceTo(object));

const NAME: Column<KubeObject> = {
  title: "Name",
  value: ({ metadata }) => metadata.name,
  render: (object) => <ObjectLink to={referenceTo(object)} />,
};
const NAMESPACE: Column<KubeObject> = {
  title: "Namespace",
  width: "7.5rem",
  value: ({ metadata }) => metadata.namespace ?? "",
};
const AGE = ageColumn<KubeObject>("Age", ({ metadata }) => metadata.creationTimestamp);

function ageColumn<T>(title: string, timestamp: (row: T) => string): Column<T> {
  return {
    title,
    width: "4.5rem",
    value: (row) => -Date.parse(timestamp(row)),
    render: (row) => <Age timestamp={timestamp(row)} />,
  };
}

function statusColumn<T>(of: (row: T) => status.Status, title = "Status", width = "11.5rem"): Column<T> {
  return { title, width, value: (row) => of(row).text, render: (row) => <Badge {...of(row)} /> };
}

/** Returns the CPU and memory columns. Those of nodes also show the share of the allocatable quantity. */
function usageColumns<T extends KubeObject>(
  usage: UsageByObject,
  allocatable?: (row: T) => Record<string, string> | undefined,
) {
  const resources = [
    ["CPU", "cpu", "cores", formatCores],
    ["Memory", "memory", "bytes", formatBytes],
  ] as const;

  return resources.map(([title, resource, field, format]): Column<T> => {
    const used = (row: T) => usage.get(usageKey(row))?.[field];
    const render = (row: T) => {
      const [value, max] = [used(row), parseQuantity(allocatable?.(row)?.[resource])];
      if (value === undefined) return "–";
      if (!max) return format(value);
      return (
        <>
          <meter value={value} max={max} aria-label={title} /> {format(value)} of {format(max)}
        </>
      );
    };
    return { title, width: allocatable ? "14.5rem" : "5.5rem", value: (row) => used(row) ?? -1, render };
  });
}

export function NodeList() {
  const nodes = useList("Node", {});
  const usage = usePoll("nodes", USAGE_INTERVAL_MS, (signal) => loadUsage("nodes", {}, signal));
  const columns = useMemo(
    (): Column<Node>[] => [
      NAME,
      statusColumn(status.nodeStatus, "Status", "7.5rem"),
      { title: "IP", width: "8.5rem", value: status.nodeIp },
      ...usageColumns<Node>(usage.value ?? new Map(), (node) => node.status?.allocatable),
      { title: "Version", width: "6rem", value: (node) => node.status?.nodeInfo?.kubeletVersion ?? "" },
      AGE,
    ],
    [usage.value],
  );
  return (
    <>
      {!nodes.error && <ErrorNotice error={usage.error} what="CPU and memory usage" />}
      <DataTable what="nodes" stateKey="nodes" snapshot={nodes} columns={columns} href={hrefOf} />
    </>
  );
}

const workloadColumns = (statusOf: StatusOf): Column<Workload>[] => [
  NAME,
  // On a phone, only the first two columns are on screen.
  statusColumn(statusOf, "Status", "9.5rem"),
  NAMESPACE,
  { title: "Kind", width: "8rem", value: ({ kind }) => kind },
  { title: "Ready", width: "7rem", value: (workload) => status.replicaCounts(workload)?.join("/") ?? "–" },
  { title: "Images", value: (workload) => status.imagesOf(status.templateOf(workload)) },
  AGE,
];

/** Watches the workloads that no other workload controls. It has an error only if every kind has one. */
export function useWorkloads(namespace: string) {
  // The kinds are constant, and so is the order of the hooks.
  const byKind = WORKLOAD_KINDS.map((kind) => ({ kind, ...useList(kind, { namespace }) }));
  const failed = byKind.filter(({ error }) => error);
  const isTopLevel = (workload: Workload) => !detailKindOf(controllerOf(workload) ?? {});

  const snapshot: Snapshot<Workload> = {
    items: byKind.flatMap(({ items }) => items.filter(isTopLevel)),
    isLoaded: byKind.some(({ isLoaded }) => isLoaded) && byKind.every(({ isLoaded, error }) => isLoaded || error),
    error: failed.length === byKind.length ? failed[0]?.error : undefined,
  };
  return { snapshot, failed };
}

export function WorkloadList({ namespace }: { namespace: string }) {
  const { snapshot, failed } = useWorkloads(namespace);
  const statusOf = useWorkloadStatus(namespace);
  const columns = useMemo(() => workloadColumns(statusOf), [statusOf]);
  return (
    <>
      {!snapshot.error && (
        <ErrorNotice error={failed[0]?.error} what={failed.map(({ kind }) => `${kind}s`).join(", ")} />
      )}
      <DataTable what="workloads" stateKey="workloads" snapshot={snapshot} columns={columns} href={hrefOf} />
    </>
  );
}

export function PodList({ selection, stateKey }: { selection: Selection; stateKey?: string }) {
  return <PodTable pods={useList("Pod", selection)} selection={selection} stateKey={stateKey} />;
}

/** `selection` must include all of `pods`. */
export function PodTable({
  pods,
  selection,
  stateKey,
}: {
  pods: Snapshot<Pod>;
  selection: Selection;
  stateKey?: string;
}) {
  // The metrics API cannot select Pods by node.
  const hasUsage = pods.items.length > 0 && pods.items.length <= USAGE_PODS_MAX && !selection.fieldSelector;
  const key = hasUsage ? JSON.stringify(selection) : undefined;
  const usage = usePoll(key, USAGE_INTERVAL_MS, (signal) => loadUsage("pods", selection, signal));
  const [isUsageShown, isNamespaceShown] = [hasUsage && usage.error?.code !== 403, !selection.namespace];

  const columns = useMemo(
    (): Column<Pod>[] => [
      NAME,
      ...(isNamespaceShown ? [NAMESPACE] : []),
      statusColumn(status.podStatus),
      { title: "Ready", width: "5rem", value: status.podReadiness },
      { title: "Restarts", width: "6rem", value: status.podRestarts },
      ...(isUsageShown ? usageColumns<Pod>(usage.value ?? new Map()) : []),
      { title: "Node", width: "6.5rem", value: (pod) => pod.spec.nodeName ?? "" },
      AGE,
    ],
    [isNamespaceShown, isUsageShown, usage.value],
  );
  return (
    <>
      <ErrorNotice error={usage.error} what="CPU and memory usage" />
      <DataTable what="Pods" stateKey={stateKey} snapshot={pods} columns={columns} href={hrefOf} />
    </>
  );
}

const EVENT_OBJECT: Column<KubeEvent> = {
  title: "Object",
  width: "13rem",
  value: ({ involvedObject: { kind = "", name = "" } }) => `${kind}/${name}`,
  render: (event) => <ObjectLink to={event.involvedObject}>{EVENT_OBJECT.value(event)}</ObjectLink>,
};

const EVENT_COLUMNS: Column<KubeEvent>[] = [
  ageColumn("Seen", status.eventTime),
  statusColumn(
    ({ type }) => ({ text: type ?? "", tone: type === "Warning" ? "pending" : "neutral" }),
    "Type",
    "6.5rem",
  ),
  { title: "Reason", width: "10.5rem", value: ({ reason }) => reason ?? "" },
  EVENT_OBJECT,
  { title: "Message", isLong: true, value: ({ message }) => message ?? "" },
  { title: "Count", width: "5rem", value: ({ series, count }) => series?.count ?? count ?? 1 },
];
const OWN_EVENT_COLUMNS = EVENT_COLUMNS.filter((column) => column !== EVENT_OBJECT);

/** With a field selector, the events are those of one object. */
export function EventList({ selection }: { selection: Selection }) {
  return (
    <DataTable
      what="events"
      stateKey={selection.fieldSelector ? undefined : "events"}
      snapshot={useList("Event", selection)}
      columns={selection.fieldSelector ? OWN_EVENT_COLUMNS : EVENT_COLUMNS}
      initialSort="Seen"
      href={(event) => referenceHref(event.involvedObject)}
    />
  );
}
