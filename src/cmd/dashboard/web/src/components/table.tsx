/** A sortable, filterable table that renders only the rows in view. */

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import type { Snapshot } from "../cluster/informer";
import type { Metadata } from "../cluster/types";
import { formatCount } from "../format";
import { Empty, ErrorNotice } from "./common";

export interface Column<T> {
  title: string;
  /** A CSS width. Columns without one share the rest. */
  width?: string;
  /** Whether the selected row's value is also shown in full, below the table. */
  isLong?: boolean;
  /** The sort key. Strings are also what the filter searches, and the default content. */
  value(row: T): string | number;
  /** The sort key, if it is not the value. */
  order?(row: T): number;
  render?(row: T): ComponentChildren;
}

interface Row {
  metadata: Pick<Metadata, "uid" | "name">;
}

interface Props<T> {
  /** The plural noun of the rows. */
  what: string;
  snapshot: Snapshot<T>;
  columns: Column<T>[];
  /** The page that Enter opens. */
  href(row: T): string | undefined;
  initialSort?: string;
  /** The key under which the filter and the order persist for this browser tab. */
  stateKey?: string;
}

interface View {
  filter: string;
  sort: string;
  isDescending: boolean;
}

/** Must match `.data-table tr` in the style sheet. */
const ROW_HEIGHT = 40;
/** Below this, a column without a width would be unreadable, so the table scrolls instead. */
const FLEXIBLE_WIDTH_MIN = "12rem";
const OVERSCAN_ROWS = 10;

const savedViews = new Map<string | undefined, View>();

export function DataTable<T extends Row>({ what, snapshot, columns, href, initialSort, stateKey }: Props<T>) {
  const [view, setView] = useState(
    savedViews.get(stateKey) ?? { filter: "", sort: initialSort ?? "Name", isDescending: false },
  );
  const [viewport, setViewport] = useState({ top: 0, height: 0 });
  const [selectedUid, setSelectedUid] = useState<string>();
  const scroller = useRef<HTMLElement>(null);
  const rows = useMemo(() => arrange(snapshot.items, columns, view), [snapshot.items, columns, view]);

  const changeView = (change: Partial<View>) => {
    const changed = { ...view, ...change };
    if (stateKey) savedViews.set(stateKey, changed);
    setView(changed);
    scroller.current?.scrollTo({ top: 0 });
  };

  useLayoutEffect(() => {
    const element = scroller.current;
    if (!element) return;
    const measure = () => setViewport({ top: element.scrollTop, height: element.clientHeight });
    const observer = new ResizeObserver(measure);
    observer.observe(element);
    element.addEventListener("scroll", measure);
    return () => observer.disconnect();
  }, []);

  const onKeyDown = (event: KeyboardEvent) => {
    const element = scroller.current;
    const index = rows.findIndex((row) => row.metadata.uid === selectedUid);
    const isInFilter = event.target instanceof HTMLInputElement;
    if (!element || !(isInFilter || event.target === element)) return;

    if (event.key === "Escape") {
      // By default, the browser would clear the filter.
      event.preventDefault();
      element.focus();
    }

    const selected = rows[Math.max(index, 0)];
    if (event.key === "Enter" && selected) location.hash = href(selected) ?? location.hash;

    const page = Math.floor(viewport.height / ROW_HEIGHT) - 1;
    const steps: Record<string, number> = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page };
    const step = (isInFilter ? steps : { ...steps, Home: -Infinity, End: Infinity })[event.key];
    if (step === undefined) return;
    event.preventDefault();

    const target = Math.max(Math.min(index + step, rows.length - 1), 0);
    setSelectedUid(rows[target]?.metadata.uid);
    // The sticky header covers one row.
    const bottom = (target + 2) * ROW_HEIGHT - element.clientHeight;
    element.scrollTop = Math.min(Math.max(element.scrollTop, bottom), target * ROW_HEIGHT);
  };

  const count = Math.ceil(viewport.height / ROW_HEIGHT) + 2 * OVERSCAN_ROWS;
  const first = Math.max(Math.min(Math.floor(viewport.top / ROW_HEIGHT) - OVERSCAN_ROWS, rows.length - count), 0);
  const visible = rows.slice(first, first + count);
  const total = formatCount(snapshot.items.length);
  const minWidth = `calc(${columns.map(({ width }) => width ?? FLEXIBLE_WIDTH_MIN).join(" + ")})`;
  const current = rows.find((row) => row.metadata.uid === selectedUid);
  const fullText = current && columns.find(({ isLong }) => isLong)?.value(current);
  const padding = `${first * ROW_HEIGHT}px 0 ${(rows.length - first - visible.length) * ROW_HEIGHT}px`;

  return (
    <div class="panel">
      <div class="toolbar">
        <input
          type="search"
          placeholder={`Filter ${what}  ( / )`}
          aria-label={`Filter ${what}`}
          value={view.filter}
          onInput={(event) => changeView({ filter: event.currentTarget.value })}
          onKeyDown={onKeyDown}
        />
        <output class="muted">
          {snapshot.isLoaded && (view.filter ? `${formatCount(rows.length)} of ${total}` : `${total} total`)}
        </output>
      </div>
      <ErrorNotice error={snapshot.error} what={what} />
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: a scrollable region must be reachable by keyboard. */}
      <section class="data-table" ref={scroller} tabIndex={0} aria-label={`List of ${what}`} onKeyDown={onKeyDown}>
        <div style={{ padding }}>
          <table style={{ minWidth }} aria-rowcount={rows.length + 1}>
            <Head columns={columns} view={view} onChange={changeView} />
            <tbody>
              {visible.map((row, offset) => (
                <tr
                  key={row.metadata.uid}
                  aria-rowindex={first + offset + 2}
                  aria-current={row.metadata.uid === selectedUid}
                  onClick={() => setSelectedUid(row.metadata.uid)}
                >
                  {columns.map(({ title, value, render }) => (
                    <td key={title} title={render ? undefined : String(value(row))}>
                      <div>{(render ?? value)(row)}</div>
                    </td>
                  ))}
                </tr>
              ))}
            </tbody>
          </table>
        </div>
        {rows.length === 0 && !snapshot.error && (
          <Empty>{snapshot.isLoaded ? `No ${what}${view.filter && " match the filter"}.` : "Loading…"}</Empty>
        )}
      </section>
      {fullText && <p class="notice">{fullText}</p>}
    </div>
  );
}

function Head<T>({
  columns,
  view,
  onChange,
}: {
  columns: Column<T>[];
  view: View;
  onChange(change: Partial<View>): void;
}) {
  const order = view.isDescending ? "descending" : "ascending";
  return (
    <thead>
      <tr>
        {columns.map(({ title, width }) => (
          <th key={title} style={{ width }} aria-sort={view.sort === title ? order : undefined}>
            <button
              type="button"
              onClick={() => onChange({ sort: title, isDescending: view.sort === title && !view.isDescending })}
            >
              {title}
            </button>
          </th>
        ))}
      </tr>
    </thead>
  );
}

/** Keeps the rows that contain every word of the filter, and sorts them. Names break ties, so that rows do not jump. */
function arrange<T extends Row>(rows: T[], columns: Column<T>[], { filter, sort, isDescending }: View): T[] {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = (row: T) => {
    const values = columns.map((column) => column.value(row)).filter((value) => typeof value === "string");
    const text = values.join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  };

  const column = columns.find(({ title }) => title === sort);
  const compare = (one: string | number, other: string | number) => (one < other ? -1 : Number(one > other));
  const direction = isDescending ? -1 : 1;
  return (words.length > 0 ? rows.filter(matches) : rows)
    .map((row) => ({ row, key: (column?.order ?? column?.value)?.(row) ?? "", name: row.metadata.name }))
    .sort((one, other) => direction * compare(one.key, other.key) || compare(one.name, other.name))
    .map(({ row }) => row);
}
