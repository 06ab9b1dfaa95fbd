/** The page of one node, workload or Pod. */

import type { ComponentChildren } from "preact";
import { useWorkloadStatus } from "../cluster/health";
import { useObject } from "../cluster/hooks";
import { fieldEquals, formatSelector, type WorkloadKind } from "../cluster/kinds";
import * as status from "../cluster/status";
import type { Condition, KubeObject, Node, Pod, Workload } from "../cluster/types";
import { Age, Badge, Card, Empty, ErrorNotice, Fields, ObjectLink, SmallTable } from "../components/common";
import { formatBytes, formatCores, formatCount, parseQuantity } from "../format";
import { type ObjectRoute, objectHref } from "../route";
import { DeleteAction, WorkloadActions } from "./actions";
import { Data } from "./data";
import { DeadLetters } from "./dead_letters";
import { FailedRequests } from "./failures";
import { EventList, PodList, PodTable } from "./lists";
import { Logs } from "./logs";
import { Network } from "./network";
import { OwnerTree, useDescendants } from "./owner_tree";
import { UsagePlots } from "./usage";
import { Volumes } from "./volumes";
import { useWasmFigures, WasmImports, WasmPlots } from "./wasm";
import { Yaml } from "./yaml";

export function Detail({ route }: { route: ObjectRoute }) {
  const { kind, namespace, name } = route;
  const { object, isLoaded, error } = useObject(kind, namespace, name);
  const notice = <ErrorNotice error={error} what={`this ${kind}`} />;
  if (!object) {
    return (
      <>
        <h1>{name}</h1>
        {notice}
        {!error && <Empty>{isLoaded ? `This ${kind} does not exist, or has been deleted.` : "Loading…"}</Empty>}
      </>
    );
  }

  const key = object.metadata.uid;
  return (
    <>
      {notice}
      {kind === "Node" && <NodeDetail key={key} route={route} node={object as Node} />}
      {kind === "Pod" && <PodDetail key={key} route={route} pod={object as Pod} />}
      {kind !== "Node" && kind !== "Pod" && (
        <WorkloadDetail key={key} route={route} kind={kind} workload={object as Workload} />
      )}
    </>
  );
}

function NodeDetail({ route, node }: { route: ObjectRoute; node: Node }) {
  const { nodeInfo, allocatable, conditions } = node.status ?? {};
  const { name } = node.metadata;
  const fields = {
    IP: status.nodeIp(node),
    "Pod CIDR": node.spec?.podCIDR,
    Allocatable:
      allocatable &&
      `${formatCores(parseQuantity(allocatable.cpu))} CPU, ${formatBytes(parseQuantity(allocatable.memory))}, ` +
        `${formatCount(parseQuantity(allocatable.pods))} Pods`,
    System: nodeInfo && `${nodeInfo.osImage}, ${nodeInfo.architecture}, kernel ${nodeInfo.kernelVersion}`,
    Version: nodeInfo?.kubeletVersion,
    Taints: node.spec?.taints?.map(({ key, effect }) => `${key}:${effect}`).join(", "),
  };

  const pods = <PodList selection={{ fieldSelector: fieldEquals("spec.nodeName", name) }} />;
  return (
    <Frame route={route} object={node} status={status.nodeStatus(node)} tabs={{ Pods: pods }}>
      <div class="plots">
        <UsagePlots resource="nodes" selection={{ fieldSelector: fieldEquals("metadata.name", name) }} />
      </div>
      <Details object={node} fields={fields} />
      <Conditions conditions={conditions} />
    </Frame>
  );
}

function PodDetail({ route, pod }: { route: ObjectRoute; pod: Pod }) {
  const { namespace, name, uid } = pod.metadata;
  const figures = useWasmFigures(uid, [pod]);
  const fields = {
    Node: pod.spec.nodeName && <ObjectLink to={{ kind: "Node", name: pod.spec.nodeName }} />,
    IP: pod.status?.podIP,
    "QoS class": pod.status?.qosClass,
    ServiceAccount: pod.spec.serviceAccountName,
  };

  const actions = <DeleteAction kind="Pod" object={pod} />;
  return (
    <Frame
      route={route}
      object={pod}
      status={status.podStatus(pod)}
      actions={actions}
      tabs={{ Logs: <Logs pods={[pod]} /> }}
    >
      <FailedRequests namespace={namespace} pods={[pod]} />
      <div class="plots">
        <UsagePlots resource="pods" selection={{ namespace, fieldSelector: fieldEquals("metadata.name", name) }} />
        <WasmPlots {...figures} />
      </div>
      <Containers pod={pod} />
      <Volumes spec={pod.spec} />
      <div class="columns">
        <OwnerTree object={pod} />
        <Details object={pod} fields={fields} />
      </div>
      <WasmImports {...figures} />
      <Conditions conditions={pod.status?.conditions} />
    </Frame>
  );
}

function WorkloadDetail({ route, kind, workload }: { route: ObjectRoute; kind: WorkloadKind; workload: Workload }) {
  const descendants = useDescendants(workload);
  const { pods, selection } = descendants;
  const health = useWorkloadStatus(workload.metadata.namespace)(workload);
  const figures = useWasmFigures(workload.metadata.uid, pods.items);
  const fields = {
    [kind === "Job" ? "Completions" : "Ready"]: status.replicaCounts(workload)?.join(" of "),
    Schedule: workload.spec.schedule,
    Images: status.imagesOf(status.templateOf(workload)),
    Selector: formatSelector(workload.spec.selector),
  };

  const actions = <WorkloadActions kind={kind} object={workload} />;
  const tabs = { Pods: <PodTable pods={pods} selection={selection} />, Logs: <Logs pods={pods.items} /> };
  return (
    <Frame route={route} object={workload} status={health} actions={actions} tabs={tabs}>
      {health.reason && (
        <p class={`notice ${health.tone}`} role="status">
          <strong>{health.text}.</strong> {health.reason}
        </p>
      )}
      <FailedRequests namespace={workload.metadata.namespace} pods={pods.items} />
      <DeadLetters workload={workload} />
      <Network workload={workload} />
      <div class="plots">
        <UsagePlots resource="pods" selection={selection} objects={pods.items} isLoading={!pods.isLoaded} />
        <WasmPlots {...figures} />
      </div>
      <div class="columns">
        <OwnerTree object={workload} descendants={descendants} />
        <Details object={workload} fields={fields} />
      </div>
      <Data workload={workload} />
      <Volumes spec={status.templateOf(workload)?.spec} />
      <WasmImports {...figures} />
      <Conditions conditions={workload.status?.conditions} />
    </Frame>
  );
}

interface FrameProps {
  route: ObjectRoute;
  object: KubeObject;
  status: status.Status;
  actions?: ComponentChildren;
  /** The tabs between Summary and Events. */
  tabs: Record<string, ComponentChildren>;
  /** The summary. It stays mounted behind other tabs, so that its plots keep their history. */
  children: ComponentChildren;
}

function Frame({ route, object, status, actions, tabs, children }: FrameProps) {
  const { namespace, name, uid } = object.metadata;
  // Some events of a node have its name in place of its UID.
  const fieldSelector =
    route.kind === "Node"
      ? `involvedObject.kind=Node,${fieldEquals("involvedObject.name", name)}`
      : fieldEquals("involvedObject.uid", uid);
  const events = <EventList selection={{ namespace, fieldSelector }} />;
  const all = Object.entries({ Summary: null, ...tabs, Events: events, YAML: <Yaml object={object} /> });
  const [current, content] = all.find(([title]) => title.toLowerCase() === route.tab) ?? ["Summary", null];

  return (
    <>
      <header class="title">
        <div>
          <p class="muted">{namespace ? `${route.kind} in ${namespace}` : route.kind}</p>
          <h1>{name}</h1> <Badge {...status} />
        </div>
        <div class="actions">{actions}</div>
      </header>
      <nav class="tabs" aria-label="Tabs">
        {all.map(([title]) => (
          <a
            key={title}
            href={objectHref({ ...route, tab: title.toLowerCase() })}
            aria-current={title === current && "page"}
          >
            {title}
          </a>
        ))}
      </nav>
      <div class="stack" hidden={current !== "Summary"}>
        {children}
      </div>
      {content}
    </>
  );
}

function Details({ object, fields }: { object: KubeObject; fields: Record<string, ComponentChildren> }) {
  const { labels = {}, creationTimestamp } = object.metadata;
  const chips = Object.entries(labels).map(([key, value]) => <li key={key}>{`${key}=${value}`}</li>);
  const common = {
    Age: <Age timestamp={creationTimestamp} />,
    Labels: chips.length > 0 && <ul class="chips">{chips}</ul>,
  };
  return (
    <Card title="Details">
      <Fields fields={{ ...fields, ...common }} />
    </Card>
  );
}

function Containers({ pod }: { pod: Pod }) {
  const rows = status.podContainers(pod).map(({ name, image }): [string, ...ComponentChildren[]] => {
    const current = status.containerStatuses(pod).find((candidate) => candidate.name === name);
    const message = [status.lastExit(current), current?.state?.waiting?.message].filter(Boolean).join("; ");
    return [name, image, <Badge key="state" {...status.containerStatus(current)} />, current?.restartCount, message];
  });
  return (
    <Card title="Containers">
      <SmallTable head={["Name", "Image", "State", "Restarts", "Message"]} rows={rows} />
    </Card>
  );
}

function Conditions({ conditions = [] }: { conditions: Condition[] | undefined }) {
  if (conditions.length === 0) return null;
  const rows = conditions.map((condition): [string, ...ComponentChildren[]] => {
    const age = <Age timestamp={condition.lastTransitionTime} />;
    return [condition.type, condition.status, age, condition.reason, condition.message];
  });
  return (
    <Card title="Conditions">
      <SmallTable head={["Type", "Status", "Since", "Reason", "Message"]} rows={rows} />
    </Card>
  );
}
