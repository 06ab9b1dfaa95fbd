/** The health of workloads, as `coracle status` prints it. */

import { useMemo } from "preact/hooks";
import { withQuery } from "./api";
import { useLive } from "./hooks";
import type { Status, Tone } from "./status";
import type { Workload } from "./types";

type HealthByUid = Record<string, { state: string; reason: string } | undefined>;

export type StatusOf = (workload: Workload) => Status & { reason?: string };

const TONES: Record<string, Tone> = {
  Ready: "good",
  Scheduled: "good",
  Progressing: "pending",
  Running: "pending",
  Unavailable: "pending",
  Failing: "bad",
  Failed: "bad",
};
const UNKNOWN: Status = { text: "Loading…", tone: "neutral" };

/** Returns the status function for the workloads of `namespace`, or of all namespaces. */
export function useWorkloadStatus(namespace: string | undefined): StatusOf {
  const all = useLive<HealthByUid>(withQuery("/health", { namespace }));
  return useMemo(
    (): StatusOf => (workload) => {
      const health = all?.[workload.metadata.uid];
      return health ? { text: health.state, tone: TONES[health.state] ?? "neutral", reason: health.reason } : UNKNOWN;
    },
    [all],
  );
}
