/** The number of a workload's messages whose handler has failed. */

import { commandLine, requestWorkload } from "../cluster/api";
import { usePoll } from "../cluster/hooks";
import type { Workload } from "../cluster/types";
import { ErrorNotice } from "../components/common";
import { formatCount } from "../format";

const INTERVAL_MS = 5000;
/** The kinds under whose name letters are stored. */
const KINDS = ["Deployment", "StatefulSet", "DaemonSet"];

export function DeadLetters({ workload }: { workload: Workload }) {
  const { name, uid } = workload.metadata;
  const key = KINDS.includes(workload.kind) ? uid : undefined;
  const { value, error } = usePoll(key, INTERVAL_MS, (signal) => requestWorkload("dead-letters", workload, { signal }));
  const count = value?.count;
  if (error || !count) return <ErrorNotice error={error} what="dead letters" />;

  return (
    <p class="notice bad" role="status">
      <strong>{`${formatCount(count)} dead ${count === 1 ? "letter" : "letters"}.`}</strong> See{" "}
      <code>{commandLine("coracle", `dead-letters list ${name}`, workload)}</code>
    </p>
  );
}
