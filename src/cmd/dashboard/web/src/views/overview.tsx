/** The health of the cluster at a glance. */

import type { ComponentChildren } from "preact";
import { request } from "../cluster/api";
import { useWorkloadStatus } from "../cluster/health";
import { useList, usePoll } from "../cluster/hooks";
import type { Snapshot } from "../cluster/informer";
import { eventTime, memberStatus, nodeStatus, podStatus, type Status } from "../cluster/status";
import type { Member } from "../cluster/types";
import { Age, Badge, Card, Empty, ErrorNotice, ObjectLink, SmallTable } from "../components/common";
import { formatCount } from "../format";
import { type Section, sectionHref } from "../route";
import { useWorkloads } from "./lists";
import { UsagePlots } from "./usage";

const MEMBERS_INTERVAL_MS = 5000;
const WARNINGS_MAX = 6;

export function Overview({ namespace }: { namespace: string }) {
  const workloadStatus = useWorkloadStatus(namespace);
  return (
    <div class="stack">
      <div class="tiles">
        <Tile section="Nodes" snapshot={useList("Node", {})} statusOf={nodeStatus} />
        <Tile section="Workloads" snapshot={useWorkloads(namespace).snapshot} statusOf={workloadStatus} />
        <Tile section="Pods" snapshot={useList("Pod", { namespace })} statusOf={podStatus} />
      </div>
      <div class="plots">
        <UsagePlots resource="nodes" selection={{}} />
      </div>
      <Members />
      <Warnings namespace={namespace} />
    </div>
  );
}

function Tile<T>({
  section,
  snapshot,
  statusOf,
}: {
  section: Section;
  snapshot: Snapshot<T>;
  statusOf(item: T): Status;
}) {
  const counts = new Map<string, Status & { count: number }>();
  for (const status of snapshot.items.map(statusOf)) {
    const text = status.text === "Running" && status.tone !== "good" && section === "Pods" ? "Not ready" : status.text;
    counts.set(text, { text, tone: status.tone, count: (counts.get(text)?.count ?? 0) + 1 });
  }
  const sorted = [...counts.values()].sort((one, other) => other.count - one.count);

  return (
    <a class="card tile" href={sectionHref(section)}>
      <h2>{section}</h2>
      <b>{snapshot.isLoaded ? formatCount(snapshot.items.length) : "–"}</b>
      <div>
        {snapshot.error && (
          <Badge text={snapshot.error.code === 403 ? "No permission" : "Unavailable"} tone="neutral" />
        )}
        {sorted.map(({ text, tone, count }) => (
          <Badge key={text} text={`${formatCount(count)} ${text}`} tone={tone} />
        ))}
      </div>
    </a>
  );
}

function Members() {
  const { value, error } = usePoll("members", MEMBERS_INTERVAL_MS, (signal) =>
    request<{ members: Member[]; outdated?: string }>("/coracle/v1/members", { signal }),
  );
  const rows = value?.members.map((member): [string, ...ComponentChildren[]] => {
    const { id, server } = member;
    return [String(id), server.name, server.api_address, <Badge key="role" {...memberStatus(member)} />];
  });

  return (
    <Card title="Raft members">
      <ErrorNotice error={error} what="the Raft members" />
      {value?.outdated && <p class="notice pending">This list may be out of date: {value.outdated}</p>}
      {rows && <SmallTable head={["ID", "Name", "Address", "Role"]} rows={rows} />}
    </Card>
  );
}

function Warnings({ namespace }: { namespace: string }) {
  const { items, isLoaded, error } = useList("Event", { namespace, fieldSelector: "type=Warning" });
  const latest = items
    .map((event) => ({ event, time: Date.parse(eventTime(event)) }))
    .sort((one, other) => other.time - one.time)
    .slice(0, WARNINGS_MAX);

  return (
    <Card title="Recent warnings" aside={<a href={sectionHref("Events")}>All events</a>}>
      <ErrorNotice error={error} what="events" />
      {isLoaded && items.length === 0 && <Empty>No warnings.</Empty>}
      <ul class="warnings">
        {latest.map(({ event }) => (
          <li key={event.metadata.uid}>
            <Age timestamp={eventTime(event)} />
            <span>
              <ObjectLink to={event.involvedObject} /> <b>{event.reason}</b> {event.message}
            </span>
          </li>
        ))}
      </ul>
    </Card>
  );
}
