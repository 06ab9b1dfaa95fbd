/** Tests of the logic that a short run in the browser does not reach. */

import assert from "node:assert/strict";
import { it } from "node:test";
import type { StreamHandler } from "../src/cluster/api";
import { Informer } from "../src/cluster/informer";
import { formatSelector } from "../src/cluster/kinds";
import { LINE_LENGTH_MAX, LINES_MAX, LogBuffer } from "../src/cluster/log_buffer";
import { latestEvents } from "../src/cluster/status";
import type { KubeEvent, Pod } from "../src/cluster/types";
import { LATENCY, parseSeries, REQUESTS, ratesBetween } from "../src/cluster/wasm";
import { parseQuantity } from "../src/format";
import { eventually } from "./fixture";

it("informer pages, resumes from a bookmark, and lists again after 410", async (context) => {
  const object = (uid: string, resourceVersion = "1") => ({ metadata: { uid, resourceVersion } });
  const line = (type: string, object: object) => `${JSON.stringify({ type, object })}\n`;
  const lists = [
    { metadata: { resourceVersion: "1", continue: "next" }, items: [object("a")] },
    { metadata: { resourceVersion: "1" }, items: [object("b")] },
    { metadata: { resourceVersion: "9" }, items: [object("c")] },
  ];
  const watches = [
    line("DELETED", object("a", "2")) + line("BOOKMARK", object("", "5")),
    line("ERROR", { code: 410, message: "too old resource version" }),
    line("ADDED", object("d", "10")),
  ];

  const requested: (string | null)[] = [];
  const parameter = (path: string, name: string) => new URLSearchParams(path.split("?")[1]).get(name);
  const request = async <T>(path: string) => {
    requested.push(`list ${parameter(path, "continue")}`);
    return lists.shift() as T;
  };
  const stream = async (path: string, _: AbortSignal, handler: StreamHandler) => {
    requested.push(`watch ${parameter(path, "resourceVersion")}`);
    for (const character of watches.shift() ?? "") handler.onText(character);
  };

  const [informer, controller] = [new Informer("Pod", {}, { request, stream }), new AbortController()];
  context.after(() => controller.abort());
  void informer.run(controller.signal);
  await eventually(() => assert.equal(informer.snapshot.value.items.map(({ metadata }) => metadata.uid).join(), "c,d"));
  assert.deepEqual(requested.slice(0, 6), ["list null", "list next", "watch 1", "watch 5", "list null", "watch 9"]);
});

function scrapeAt(time: number, bucketsByPod: Record<string, [number, number, number]>) {
  const lines = Object.entries(bucketsByPod).flatMap(([pod, counts]) => [
    `${REQUESTS}{pod="${pod}"} ${counts[2]}`,
    ...["0.1", "0.3", "+Inf"].map((bound, index) => `${LATENCY}{pod="${pod}",le="${bound}"} ${counts[index]}`),
  ]);
  return { time, series: parseSeries(lines.join("\n")) };
}

it("rates and quantiles cover only the interval between two scrapes", () => {
  const before = scrapeAt(0, { a: [100, 100, 100], deleted: [9, 9, 9] });
  const rates = ratesBetween(before, scrapeAt(2, { a: [100, 108, 110], unseen: [500, 500, 500] }));
  assert.deepEqual([rates.requests, rates.p50?.toFixed(3), rates.p99], [5, "0.225", 0.3]);

  assert.equal(ratesBetween(before, { ...before, time: 2 }).p50, null);
  const restarted = ratesBetween(before, scrapeAt(2, { a: [4, 4, 4] }));
  assert.deepEqual([restarted.requests, restarted.p50], [2, 0.05]);
});

it("only the latest Event of each active Pod is selected", () => {
  const event = (uid: string, second: number) =>
    ({ metadata: {}, involvedObject: { uid }, lastTimestamp: `2026-01-01T00:00:0${second}Z` }) as KubeEvent;
  const pods = [{ metadata: { uid: "new" } }, { metadata: { uid: "old", deletionTimestamp: "now" } }] as Pod[];
  const events = [event("new", 2), event("new", 1), event("old", 3), event("deleted", 4)];
  assert.deepEqual(latestEvents(events, pods), [event("new", 2)]);
});

it("label values are unescaped", () => {
  const [series] = parseSeries(String.raw`container_wasm_import_info{import="a\"},b=\\\n",pod="p"} 1 1700000000`);
  assert.deepEqual([series?.labels, series?.value], [{ import: 'a"},b=\\\n', pod: "p" }, 1]);
});

it("quantities are parsed", () => {
  const quantities = ["250m", "11k", "2Ki", "1.5Gi", "1e3", "1E", "2", "x", undefined];
  assert.deepEqual(quantities.map(parseQuantity), [0.25, 11_000, 2048, 1.5 * 2 ** 30, 1000, 1e18, 2, 0, 0]);
});

it("label selectors include expressions", () => {
  const selector = formatSelector({
    matchLabels: { a: "b" },
    matchExpressions: [
      { key: "c", operator: "NotIn", values: ["d", "e"] },
      { key: "f", operator: "DoesNotExist" },
    ],
  });
  assert.equal(selector, "a=b,c notin (d,e),!f");
});

it("log buffer is bounded in lines and in line length", () => {
  const buffer = new LogBuffer();
  for (let line = 0; line < 3 * LINES_MAX; line++) buffer.append(`${line}\n`);
  for (let piece = 0; piece < 10; piece++) buffer.append("x".repeat(LINE_LENGTH_MAX));

  const lines = buffer.lines();
  assert.deepEqual([lines.length, lines[0]], [LINES_MAX, String(2 * LINES_MAX + 1)]);
  assert.equal(lines.at(-1), `${"x".repeat(LINE_LENGTH_MAX)}…`);
});
