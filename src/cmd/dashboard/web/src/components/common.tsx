/** Small building blocks of all views. */

import type { ComponentChildren } from "preact";
import { type ApiError, isOutage, outage } from "../cluster/api";
import { Observable, useObservable } from "../cluster/observable";
import type { Status } from "../cluster/status";
import { formatAge } from "../format";
import { type Reference, referenceHref } from "../route";

const now = new Observable(Date.now());
setInterval(() => now.set(Date.now()), 1000);

export function Age({ timestamp }: { timestamp: string | undefined }) {
  const time = useObservable(now);
  if (!timestamp) return null;
  return (
    <time dateTime={timestamp} title={timestamp}>
      {formatAge(timestamp, time)}
    </time>
  );
}

export function Badge({ text, tone }: Status) {
  return <span class={`badge ${tone}`}>{text}</span>;
}

/** Links to an object if its kind has a page. */
export function ObjectLink({ to, children = to.name }: { to: Reference; children?: ComponentChildren }) {
  const href = referenceHref(to);
  return href ? <a href={href}>{children}</a> : <span>{children}</span>;
}

export function Card({
  title,
  aside,
  children,
}: {
  title: string;
  aside?: ComponentChildren;
  children: ComponentChildren;
}) {
  return (
    <section class="card" aria-label={title}>
      <header>
        <h2>{title}</h2>
        {aside}
      </header>
      {children}
    </section>
  );
}

/** Explains why `what` is missing or stale. The page's banner already covers an unreachable cluster. */
export function ErrorNotice({ error, what }: { error: ApiError | undefined; what: string }) {
  if (!error || isOutage(error)) return null;
  const isForbidden = error.code === 403;
  return (
    <p class={`notice ${isForbidden ? "pending" : "bad"}`} role="status">
      <strong>{isForbidden ? `No permission to read ${what}.` : `Failed to load ${what}.`}</strong> {error.message}
    </p>
  );
}

export function OutageBanner() {
  const reason = useObservable(outage);
  if (!reason) return null;
  return (
    <p class="notice bad banner" role="alert">
      <strong>Reconnecting; the data may be out of date.</strong> {reason}
    </p>
  );
}

export function Empty({ children }: { children: ComponentChildren }) {
  return <p class="empty">{children}</p>;
}

/** A definition list that omits empty values. */
export function Fields({ fields }: { fields: Record<string, ComponentChildren> }) {
  const present = Object.entries(fields).filter(([, value]) => value || value === 0);
  return (
    <dl class="fields">
      {present.map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

/** A table of a few rows, whose first cell is unique. */
export function SmallTable({ head, rows }: { head: string[]; rows: [string, ...ComponentChildren[]][] }) {
  return (
    <table>
      <thead>
        <tr>
          {head.map((title) => (
            <th key={title}>{title}</th>
          ))}
        </tr>
      </thead>
      <tbody>
        {rows.map((row) => (
          <tr key={row[0]}>
            {head.map((title, index) => (
              <td key={title}>{row[index]}</td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  );
}
