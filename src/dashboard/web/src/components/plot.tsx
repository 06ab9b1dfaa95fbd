/** Time series plots of the samples that the page has collected. */

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import UPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { Card } from "./common";

/** One sample of several values. `time` is in seconds since the epoch. */
export type Sample<K extends string> = { time: number } & Record<K, number | null>;

interface Props<K extends string> {
  title: string;
  history: Sample<K>[];
  /** The label of each line, by its field. */
  lines: Partial<Record<K, string>>;
  format(value: number): string;
  /** The ticks of the y axis, if the default decimal ones do not suit. */
  ticks?: number[];
}

export const BYTE_TICKS = Array.from({ length: 50 }, (_, power) => 2 ** power);
export const COUNT_TICKS = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10_000];

const HISTORY_SECONDS = 600;
const WINDOW_SECONDS_MIN = 60;
const HEIGHT = 120;
/** These have enough contrast in both themes, and match `.line-N` in the style sheet. */
const COLORS = ["#14a394", "#e07b1a"];
const AXIS = {
  stroke: "#7d8896",
  font: "11px system-ui, sans-serif",
  grid: { stroke: "#7d889626", width: 1 },
  ticks: { show: false },
};

/** Appends a sample and drops the expired ones. */
export function record<T extends { time: number }>(history: T[] | undefined, sample: T): T[] {
  return [...(history ?? []).filter(({ time }) => time > sample.time - HISTORY_SECONDS && time < sample.time), sample];
}

export function Plot<K extends string>({ title, history, lines, format, ticks }: Props<K>) {
  const container = useRef<HTMLDivElement>(null);
  const plot = useRef<UPlot>(null);
  const [hoveredIndex, setHoveredIndex] = useState<number>();
  const fields = Object.keys(lines) as K[];
  const lineCount = fields.length;

  useLayoutEffect(() => {
    const element = container.current;
    if (!element) return;
    const hooks = { setCursor: [({ cursor }: UPlot) => setHoveredIndex(cursor.idx ?? undefined)] };
    const created = new UPlot({ ...options(lineCount, format, ticks), hooks }, [[]], element);
    plot.current = created;

    const observer = new ResizeObserver(() => created.setSize({ width: element.clientWidth, height: HEIGHT }));
    observer.observe(element);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [lineCount, format, ticks]);

  useLayoutEffect(() => {
    const values = fields.map((field) => history.map((sample) => sample[field]));
    plot.current?.setData([history.map(({ time }) => time), ...values]);
  }, [history, lineCount]);

  const legend = fields.map((field, index) => {
    const value = history.at(hoveredIndex ?? -1)?.[field];
    return (
      <span key={field} class={`reading line-${index}`}>
        {lines[field]} <b>{typeof value === "number" ? format(value) : "–"}</b>
      </span>
    );
  });
  return (
    <Card title={title} aside={legend}>
      <div class="plot" ref={container} />
    </Card>
  );
}

function options(lineCount: number, format: (value: number) => string, ticks: number[] | undefined): UPlot.Options {
  const clock = (time: number) => new Date(time * 1000).toTimeString().slice(0, 8);
  const lines = COLORS.slice(0, lineCount).map(
    (color, index): UPlot.Series => ({
      stroke: color,
      fill: index === 0 ? `${color}22` : undefined,
      width: 2,
      points: { show: (plot) => plot.data[0].length < 4, size: 4 },
    }),
  );

  return {
    width: 0,
    height: HEIGHT,
    padding: [8, 24, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    series: [{}, ...lines],
    scales: {
      x: {
        range: ({ data: [times] }) => {
          const end = times[times.length - 1] ?? Date.now() / 1000;
          return [Math.min(times[0] ?? end, end - WINDOW_SECONDS_MIN), end];
        },
      },
      y: { range: (_, __, max) => [0, max > 0 ? max * 1.2 : 1] },
    },
    axes: [
      { ...AXIS, size: 22, space: 90, grid: { show: false }, values: (_, times) => times.map(clock) },
      { ...AXIS, size: 62, space: 24, incrs: ticks, values: (_, values) => values.map(format) },
    ],
  };
}
