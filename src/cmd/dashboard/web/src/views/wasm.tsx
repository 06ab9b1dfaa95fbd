/** The figures of Wasm containers. Pods without any show nothing. */

import { type Polled, usePoll } from "../cluster/hooks";
import type { Pod } from "../cluster/types";
import * as wasm from "../cluster/wasm";
import { Badge, Card, Empty, ErrorNotice, Fields } from "../components/common";
import { COUNT_TICKS, Plot, record, type Sample } from "../components/plot";
import { formatCount, formatNumber, formatSeconds } from "../format";

interface Figures {
  latest: wasm.Scrape;
  history: Sample<keyof wasm.Rates | "instances" | "inFlight">[];
  /** The number of running Pods that were left out. */
  omittedPods: number;
}

const INTERVAL_MS = 2000;
/** These bound the size and the number of the requests in each interval. */
const PODS_MAX = 100;
const NODES_MAX = 10;

export function useWasmFigures(ownerUid: string, pods: Pod[]): Polled<Figures> {
  const running = pods.filter((pod) => pod.status?.phase === "Running");
  return usePoll<Figures>(running.length > 0 ? ownerUid : undefined, INTERVAL_MS, async (signal, previous) => {
    const nodes = [...new Set(running.map((pod) => pod.spec.nodeName))].slice(0, NODES_MAX);
    const sampled = running.filter((pod) => nodes.includes(pod.spec.nodeName)).slice(0, PODS_MAX);
    const latest = await wasm.scrape(sampled, signal);

    const history = record(previous?.history, {
      time: latest.time,
      instances: wasm.sum(latest.series, wasm.INSTANCES),
      inFlight: wasm.sum(latest.series, wasm.IN_FLIGHT),
      ...(previous
        ? wasm.ratesBetween(previous.latest, latest)
        : { requests: null, failures: null, p50: null, p99: null }),
    });
    return { latest, history, omittedPods: running.length - sampled.length };
  });
}

export function WasmPlots({ value, error }: Polled<Figures>) {
  const notice = <ErrorNotice error={error} what="Wasm figures" />;
  if (!value?.latest.series.length) return notice;

  const { latest, history, omittedPods } = value;
  const servesHttp = wasm.sum(latest.series, wasm.REQUESTS) !== null;
  const instanceLines = servesHttp ? { instances: "live", inFlight: "requests" } : { instances: "live" };
  return (
    <>
      {notice}
      {omittedPods > 0 && (
        <p class="notice">The Wasm figures leave out {formatCount(omittedPods)} of the running Pods.</p>
      )}
      {servesHttp && (
        <>
          <Plot
            title="Requests/s"
            history={history}
            lines={{ requests: "all", failures: "failed" }}
            format={formatNumber}
          />
          <Plot title="Latency" history={history} lines={{ p50: "p50", p99: "p99" }} format={formatSeconds} />
        </>
      )}
      <Plot title="Instances" history={history} lines={instanceLines} format={formatCount} ticks={COUNT_TICKS} />
      {servesHttp && <Totals series={latest.series} />}
    </>
  );
}

function Totals({ series }: { series: wasm.Series[] }) {
  const failures = wasm.sumBy(series, wasm.FAILURES, "reason");
  const others = [...failures].filter(([reason, count]) => reason !== "trap" && count > 0);
  const fields = {
    Requests: formatCount(wasm.sum(series, wasm.REQUESTS) ?? 0),
    Traps: formatCount(failures.get("trap") ?? 0),
    "5xx responses": formatCount(wasm.sum(series, wasm.SERVER_ERRORS) ?? 0),
    "Other failures": others.map(([reason, count]) => `${formatCount(count)} ${reason}`).join(", ") || "0",
  };
  return (
    <Card title="Since container start">
      <Fields fields={fields} />
    </Card>
  );
}

export function WasmImports({ value }: Polled<Figures>) {
  const series = value?.latest.series ?? [];
  if (wasm.sum(series, wasm.INSTANCES) === null) return null;

  const labels = series.filter(({ name }) => name === wasm.IMPORTS).map((one) => one.labels);
  const imports = [...new Map(labels.map((one) => [one.import, one.provided === "true"]))].sort();
  return (
    <Card title="Imports">
      {imports.length === 0 && <Empty>The program imports nothing.</Empty>}
      <ul class="chips">
        {imports.map(([name, isProvided]) => (
          <li key={name}>
            {name} {!isProvided && <Badge text="not provided" tone="bad" />}
          </li>
        ))}
      </ul>
    </Card>
  );
}
