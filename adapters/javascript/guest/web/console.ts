// Makes `console` print errors with the app's files and lines, and expand format strings.

import { formatError } from "../loader.ts";
import { Headers } from "./headers.ts";
import { Request } from "./request.ts";
import { Response } from "./response.ts";

const writeError = console.error.bind(console);

export function installConsole(): void {
  for (const level of ["debug", "error", "info", "log", "warn"] as const) {
    const write = console[level].bind(console);
    console[level] = (...values) => write(...expandFormat(values.map(printable)));
  }
}

/** Logs an exception that the app did not catch. */
export function reportError(error: unknown): void {
  const text = formatError(error);
  const hint = /\bIntl is not defined/.test(text) ? "\nthe engine has no Intl: import a polyfill from @formatjs" : "";
  writeError(`Uncaught ${text}${hint}`);
}

function printable(value: unknown): unknown {
  if (value instanceof Error || value instanceof DOMException) return formatError(value);
  if (value instanceof Headers) return Object.fromEntries(value);
  if (value instanceof Request) return { method: value.method, url: value.url };
  if (value instanceof Response) return { status: value.status, headers: printable(value.headers) };
  return value;
}

function expandFormat(values: unknown[]): unknown[] {
  const [format, ...rest] = values;
  if (typeof format !== "string" || rest.length === 0 || !format.includes("%")) return values;

  // The engine prints objects only as arguments of their own, so those stay in the list.
  const objects: unknown[] = [];
  const text = format.replace(/%[%cdfijoOs]/g, (specifier) => {
    if (specifier === "%%") return "%";
    if (rest.length === 0) return specifier;

    const value = rest.shift();
    if (specifier === "%c") return "";
    if (typeof value !== "object" || value === null) return String(value);
    try {
      return JSON.stringify(value);
    } catch {
      objects.push(value);
      return specifier;
    }
  });
  return [text, ...objects, ...rest];
}
