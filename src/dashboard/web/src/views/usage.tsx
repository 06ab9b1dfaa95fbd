import { usePoll } from "../cluster/hooks";
import type { Selection } from "../cluster/informer";
import type { KubeObject } from "../cluster/types";
import { loadUsage, totalUsage, USAGE_INTERVAL_MS, USAGE_PODS_MAX, usageKey } from "../cluster/usage";
import { ErrorNotice } from "../components/common";
import { BYTE_TICKS, Plot, record, type Sample } from "../components/plot";
import { formatBytes, formatCores, formatCount } from "../format";

interface Props {
  resource: "nodes" | "pods";
  selection: Selection;
  /** The part of `selection` to sum. The default is all of it. */
  objects?: KubeObject[];
  /** Whether `objects` is not known yet. */
  isLoading?: boolean;
}

/** Plots of total CPU and memory usage. */
export function UsagePlots({ resource, selection, objects, isLoading }: Props) {
  const isTooLarge = (objects?.length ?? 0) > USAGE_PODS_MAX;
  const key = isTooLarge || isLoading ? undefined : JSON.stringify([resource, selection]);
  const { value: history = [], error } = usePoll<Sample<"cores" | "bytes">[]>(
    key,
    USAGE_INTERVAL_MS,
    async (signal, previous) => {
      const byObject = await loadUsage(resource, selection, signal);
      const usages = objects?.flatMap((object) => byObject.get(usageKey(object)) ?? []) ?? [...byObject.values()];
      const total = usages.length > 0 ? totalUsage(usages) : { cores: null, bytes: null };
      return record(previous, { time: Date.now() / 1000, ...total });
    },
  );

  if (isTooLarge)
    return <p class="notice">CPU and memory are plotted for at most {formatCount(USAGE_PODS_MAX)} Pods.</p>;
  return (
    <>
      <ErrorNotice error={error} what="CPU and memory usage" />
      {error?.code !== 403 && (
        <>
          <Plot title="CPU" history={history} lines={{ cores: "cores used" }} format={formatCores} />
          <Plot
            title="Memory"
            history={history}
            lines={{ bytes: "working set" }}
            format={formatBytes}
            ticks={BYTE_TICKS}
          />
        </>
      )}
    </>
  );
}
