// The guest's timers, on a fake clock.

import assert from "node:assert/strict";
import { test } from "node:test";
import { importGuest } from "./support.js";

function setUp() {
  let time = 0;
  /** @type {typeof import("../guest/host/timers.ts")} */
  const timers = importGuest("host/timers.ts", { now: () => BigInt(time * 1e6) });
  /** @type {unknown[]} */
  const fired = [];
  const advance = (/** @type {number} */ milliseconds) => {
    time += milliseconds;
    while (timers.runTimer(time));
  };
  return { timers, fired, advance, record: (/** @type {unknown} */ value) => void fired.push(value) };
}

test("timers fire by deadline, and then in the order in which they were set", () => {
  const { timers, fired, advance, record } = setUp();
  for (const [name, delay] of Object.entries({ a: 20, b: 10, c: 20, d: 21 })) timers.setTimeout(record, delay, name);
  advance(20);
  assert.deepEqual(fired, ["b", "a", "c"]);
});

test("an overdue interval fires once, and can clear itself", () => {
  const { timers, fired, advance } = setUp();
  const id = timers.setInterval(() => fired.push("tick") === 2 && timers.clearTimeout(id), 10);
  advance(1000);
  assert.equal(fired.length, 1);
  advance(10);
  assert.deepEqual([fired.length, timers.nextDeadline()], [2, undefined]);
});

test("clearing a request's timers keeps earlier ones", () => {
  const { timers, fired, advance, record } = setUp();
  const earlier = timers.setTimeout(record, 20, "earlier");
  const abandoned = timers.setInterval(record, 10, "abandoned");
  timers.clearTimersAfter(earlier);
  timers.clearTimeout(abandoned);
  advance(20);
  assert.deepEqual(fired, ["earlier"]);
});
