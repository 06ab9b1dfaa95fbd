/** The failed requests of Pods, from their Events. Unlike the Wasm figures, these need no access to nodes. */

import { useList } from "../cluster/hooks";
import { eventTime, latestEvents } from "../cluster/status";
import type { Pod } from "../cluster/types";
import { Age, ObjectLink } from "../components/common";

const NOTICES_MAX = 3;

export function FailedRequests({ namespace, pods }: { namespace: string | undefined; pods: Pod[] }) {
  const { items } = useList("Event", { namespace, fieldSelector: "reason=RequestsFailed" });
  const events = latestEvents(items, pods).slice(0, NOTICES_MAX);
  return (
    <>
      {events.map((event) => (
        <p key={event.metadata.uid} class="notice bad" role="status">
          <strong>Requests failed</strong> in <ObjectLink to={event.involvedObject} />, reported{" "}
          <Age timestamp={eventTime(event)} /> ago: {event.message?.replace("(combined from similar events): ", "")}
        </p>
      ))}
    </>
  );
}
