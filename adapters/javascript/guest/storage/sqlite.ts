// Runs statements on the host's SQLite, with D1's type conversions and error messages.

import { Connection, type Value } from "fermyon:spin/sqlite@2.0.0";
import { drop } from "../host/bindings.ts";
import { hostErrorMessage } from "./host-error.ts";
import type { Statement } from "./sql-script.ts";

export type { Value };

export interface Rows {
  columns: string[];
  rows: unknown[][];
}

const connections = new Map<string, Connection>();
let closeTimer: ReturnType<typeof setTimeout> | undefined;

export function execute(database: string, sql: string, parameters: Value[] = []): Rows {
  try {
    const { columns, rows } = connect(database).execute(sql, parameters);
    // The host's arrays belong to another realm, so `map` would return ones that fail `instanceof Array`.
    return { columns: [...columns], rows: Array.from(rows, (row) => Array.from(row.values, fromValue)) };
  } catch (error) {
    throw d1Error("D1_ERROR", withResultCode(hostErrorMessage(error)));
  }
}

/** The rows that the connection has changed, including through triggers and foreign keys. */
export function totalChanges(database: string): number {
  return connections.has(database) ? (execute(database, "SELECT total_changes()").rows[0]?.[0] as number) : 0;
}

/** Closes all connections, which rolls back their open transactions. The next statement opens a new one. */
export function closeDatabases(): void {
  clearTimeout(closeTimer);
  closeTimer = undefined;
  for (const connection of connections.values()) drop(connection);
  connections.clear();
}

export function d1Error(kind: string, message: string): Error {
  return new Error(`${kind}: ${message}`, { cause: new Error(message) });
}

/**
 * D1 binds every number as a real, so `7 / ?` is not an integer division. Here only a statement that divides does so,
 * because a TEXT column would store 2 as "2.0", and no longer find the rows that have "2".
 */
export function parametersFor({ divides }: Statement, parameters: Value[]): Value[] {
  if (!divides) return parameters;
  return parameters.map((value) => (value.tag === "integer" ? { tag: "real", val: Number(value.val) } : value));
}

export function toValue(value: unknown): Value {
  if (value === null) return { tag: "null" };
  if (typeof value === "string") return { tag: "text", val: value };
  if (typeof value === "boolean" || Number.isSafeInteger(value)) {
    return { tag: "integer", val: BigInt(value as boolean | number) };
  }
  if (typeof value === "number") return Number.isFinite(value) ? { tag: "real", val: value } : { tag: "null" };

  if (value instanceof ArrayBuffer) return { tag: "blob", val: new Uint8Array(value.slice(0)) };
  if (ArrayBuffer.isView(value)) {
    return { tag: "blob", val: new Uint8Array(value.buffer, value.byteOffset, value.byteLength).slice() };
  }
  if (Array.isArray(value) && value.every((byte) => Number.isInteger(byte) && byte >= 0 && byte < 256)) {
    return { tag: "blob", val: Uint8Array.from(value) };
  }
  throw d1Error("D1_TYPE_ERROR", `Type '${typeof value}' not supported for value '${String(value)}'`);
}

function fromValue(value: Value): unknown {
  switch (value.tag) {
    case "null":
      return null;
    case "integer":
      return Number(value.val);
    case "blob":
      return Array.from(value.val);
    default:
      return value.val;
  }
}

function connect(database: string): Connection {
  let connection = connections.get(database);
  if (!connection) {
    connection = Connection.open(database);
    connections.set(database, connection);
    // A container has fewer connections than instances, so none is held while the app waits, as an event stream does.
    closeTimer ??= setTimeout(closeDatabases, 0);
  }
  return connection;
}

/** Apps match on SQLite's result code, which D1 appends to the message and the host does not report. */
function withResultCode(message: string): string {
  if (message.startsWith("Wrong number of parameters")) return "Wrong number of parameter bindings for SQL query.";
  return `${message}: ${message.includes("constraint failed") ? "SQLITE_CONSTRAINT" : "SQLITE_ERROR"}`;
}
