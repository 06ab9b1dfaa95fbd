// `setTimeout` and `setInterval`. An idle instance does not run, so a timer that outlives its call fires in a later one.

import { now as nowNanoseconds } from "wasi:clocks/monotonic-clock@0.2.0";

type Callback = (...args: unknown[]) => void;

interface Timer {
  id: number;
  deadline: number;
  /** Milliseconds between runs, for an interval. */
  period: number | undefined;
  run: () => void;
}

const MAX_DELAY = 2 ** 31 - 1;

/** Ordered by deadline, and then by insertion. */
let queue: Timer[] = [];
const timers = new Map<number, Timer>();
let lastId = 0;

/** Monotonic time in milliseconds. */
export function now(): number {
  return Number(nowNanoseconds()) / 1e6;
}

export function setTimeout(callback: Callback, delay?: number, ...args: unknown[]): number {
  return add(callback, args, delay, false);
}

export function setInterval(callback: Callback, delay?: number, ...args: unknown[]): number {
  return add(callback, args, delay, true);
}

export function clearTimeout(id: number | undefined): void {
  const timer = id === undefined ? undefined : timers.get(Number(id));
  if (!timer) return;
  timers.delete(timer.id);
  queue.splice(queue.indexOf(timer), 1);
}

export function lastTimerId(): number {
  return lastId;
}

export function clearTimersAfter(id: number): void {
  for (const timer of queue) if (timer.id > id) timers.delete(timer.id);
  queue = queue.filter((timer) => timer.id <= id);
}

export function nextDeadline(): number | undefined {
  return queue[0]?.deadline;
}

/** Runs the first timer if it is due at `time`, and returns whether it was. */
export function runTimer(time: number): boolean {
  const timer = queue[0];
  if (!timer || timer.deadline > time) return false;

  queue.shift();
  if (timer.period === undefined) timers.delete(timer.id);
  else schedule(timer, timer.period);

  try {
    timer.run();
  } catch (error) {
    reportError(error);
  }
  return true;
}

function add(callback: Callback, args: unknown[], delay: number | undefined, repeats: boolean): number {
  if (typeof callback !== "function") throw new TypeError("failed to set a timer: the callback is not a function");

  const milliseconds = Math.min(Math.max(Number(delay) || 0, repeats ? 1 : 0), MAX_DELAY);
  const period = repeats ? milliseconds : undefined;
  const timer = { id: ++lastId, deadline: 0, period, run: () => callback(...args) };
  timers.set(timer.id, timer);
  schedule(timer, milliseconds);
  return timer.id;
}

function schedule(timer: Timer, delay: number): void {
  timer.deadline = now() + delay;

  let low = 0;
  for (let high = queue.length; low < high;) {
    const middle = (low + high) >> 1;
    if ((queue[middle] as Timer).deadline <= timer.deadline) low = middle + 1;
    else high = middle;
  }
  queue.splice(low, 0, timer);
}
