/** Figures of Wasm containers, from the kubelets' `/metrics/cadvisor`. */

import { requestText, withQuery } from "./api";
import type { Pod } from "./types";

export interface Series {
  /** The name and the labels, which identify the series across scrapes. */
  id: string;
  name: string;
  labels: Record<string, string>;
  value: number;
}

export interface Scrape {
  /** Seconds since the epoch. */
  time: number;
  series: Series[];
}

/** Rates between two scrapes, with latencies in seconds. */
export interface Rates {
  requests: number;
  failures: number;
  p50: number | null;
  p99: number | null;
}

const PREFIX = "container_wasm_";
export const REQUESTS = `${PREFIX}http_requests_total`;
export const FAILURES = `${PREFIX}http_request_failures_total`;
export const SERVER_ERRORS = `${PREFIX}http_server_errors_total`;
export const IN_FLIGHT = `${PREFIX}http_requests_in_flight`;
export const LATENCY = `${PREFIX}http_request_duration_seconds_bucket`;
export const INSTANCES = `${PREFIX}instances`;
export const IMPORTS = `${PREFIX}import_info`;

/** Scrapes the nodes of `pods`. It fails only if all of them do. */
export async function scrape(pods: Pod[], signal: AbortSignal): Promise<Scrape> {
  const nodes = [...new Set(pods.map((pod) => pod.spec.nodeName ?? ""))];
  const results = await Promise.allSettled(
    nodes.map(async (node) => {
      const local = pods.filter((pod) => pod.spec.nodeName === node).map((pod) => pod.metadata);
      const path = `/api/v1/nodes/${encodeURIComponent(node)}/proxy/metrics/cadvisor`;
      const text = await requestText(withQuery(path, { pods: local.map(({ uid }) => uid).join(",") }), { signal });

      // Earlier releases ignore the filter.
      const names = new Set(local.map(({ namespace, name }) => `${namespace}/${name}`));
      return parseSeries(text).filter(({ labels }) => names.has(`${labels.namespace}/${labels.pod}`));
    }),
  );

  const failures = results.filter((result) => result.status === "rejected");
  if (failures[0] && failures.length === results.length) throw failures[0].reason;
  const series = results.flatMap((result) => (result.status === "fulfilled" ? result.value : []));
  return { time: Date.now() / 1000, series };
}

/** Parses the Wasm series in Prometheus' text format. */
export function parseSeries(text: string): Series[] {
  return text.split("\n").flatMap((line) => {
    const [open, close] = [line.indexOf("{"), line.lastIndexOf("}")];
    if (!line.startsWith(PREFIX) || open < 0) return [];

    const labels: Record<string, string> = {};
    for (const [, key = "", value = ""] of line.slice(open, close).matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/gs)) {
      labels[key] = value.replace(/\\(.)/g, (_, escaped) => (escaped === "n" ? "\n" : escaped));
    }
    const value = Number.parseFloat(line.slice(close + 1));
    return [{ id: line.slice(0, close + 1), name: line.slice(0, open), labels, value }];
  });
}

/** Sums the series called `name` by the value of `label`. */
export function sumBy(series: Series[], name: string, label: string): Map<string, number> {
  const sums = new Map<string, number>();
  for (const { labels, value } of series.filter((one) => one.name === name)) {
    const key = labels[label] ?? "";
    sums.set(key, (sums.get(key) ?? 0) + value);
  }
  return sums;
}

/** Returns `null` if there is no series called `name`. */
export function sum(series: Series[], name: string): number | null {
  return sumBy(series, name, "").get("") ?? null;
}

export function ratesBetween(before: Scrape, after: Scrape): Rates {
  const containerOf = ({ labels }: Series) => `${labels.pod}/${labels.container}`;
  const requestsBefore = new Map(
    before.series.filter(({ name }) => name === REQUESTS).map((one) => [containerOf(one), one.value]),
  );
  const restarted = new Set(
    after.series
      .filter((one) => one.name === REQUESTS && one.value < (requestsBefore.get(containerOf(one)) ?? 0))
      .map(containerOf),
  );

  // A container that the earlier scrape missed has counted for an unknown time. One that restarted counts from zero.
  const earlier = new Map(before.series.map(({ id, value }) => [id, value]));
  const increases = after.series
    .filter((one) => requestsBefore.has(containerOf(one)))
    .map((one) => {
      const base = restarted.has(containerOf(one)) ? 0 : (earlier.get(one.id) ?? 0);
      return { ...one, value: Math.max(one.value - base, 0) };
    });

  const buckets = [...sumBy(increases, LATENCY, "le")]
    .map(([bound, count]) => ({ bound: bound === "+Inf" ? Infinity : Number(bound), count }))
    .sort((one, other) => one.bound - other.bound);
  const rate = (name: string) => (sum(increases, name) ?? 0) / (after.time - before.time);
  return {
    requests: rate(REQUESTS),
    failures: rate(FAILURES) + rate(SERVER_ERRORS),
    p50: quantile(buckets, 0.5),
    p99: quantile(buckets, 0.99),
  };
}

/** Interpolates within sorted cumulative buckets, like Prometheus' `histogram_quantile`. */
function quantile(buckets: { bound: number; count: number }[], fraction: number): number | null {
  const rank = fraction * (buckets.at(-1)?.count ?? 0);
  if (rank === 0) return null;

  let lower = { bound: 0, count: 0 };
  for (const upper of buckets) {
    if (upper.bound === Infinity) break;
    if (upper.count >= rank) {
      return lower.bound + ((upper.bound - lower.bound) * (rank - lower.count)) / (upper.count - lower.count);
    }
    lower = upper;
  }
  return lower.bound;
}
