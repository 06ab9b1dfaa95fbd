// A SQLite database with the API of Cloudflare's D1.

import { type Statement, splitStatements } from "./storage/sql-script.ts";
import {
  closeDatabases,
  d1Error,
  execute,
  parametersFor,
  type Rows,
  totalChanges,
  toValue,
  type Value,
} from "./storage/sqlite.ts";

export { closeDatabases };

type Row = Record<string, unknown>;

interface D1Result {
  success: true;
  results: Row[];
  meta: {
    duration: number;
    changes: number;
    last_row_id: number;
    changed_db: boolean;
    rows_read: number;
    rows_written: number;
  };
}

const ROW_WRITES = new Set(["INSERT", "REPLACE", "UPDATE", "DELETE"]);
const SCHEMA_WRITES = new Set(["CREATE", "ALTER", "DROP"]);
const TRANSACTION_CONTROL = new Set(["BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE"]);
const WRITE_COUNTERS = "SELECT total_changes(), changes(), last_insert_rowid()";
const STATEMENT_START = /^\s*(?:$|(?:INSERT|REPLACE|UPDATE|DELETE|CREATE|ALTER|DROP|PRAGMA)\s)/i;

export class D1Database {
  readonly #name: string;

  constructor(name: string) {
    this.#name = name;
  }

  prepare(sql: string): D1PreparedStatement {
    return new D1PreparedStatement(this.#name, sql, []);
  }

  /** Runs the statements in one transaction. */
  async batch(statements: D1PreparedStatement[]): Promise<D1Result[]> {
    const scripts = statements.map(({ statement, params }) => ({ script: parse(statement), params }));
    return inTransaction(this.#name, () => scripts.map(({ script, params }) => run(this.#name, script, params)));
  }

  async exec(sql: string): Promise<{ count: number; duration: number }> {
    const start = Date.now();
    // D1 takes each line as a statement, so such scripts need no semicolons.
    const lines = sql.split("\n");
    const hasStatementPerLine = !sql.includes(";") && lines.every((line) => STATEMENT_START.test(line));

    try {
      const script = parse(hasStatementPerLine ? lines.join("\n;") : sql);
      atomically(this.#name, script, () => query(this.#name, script, []));
      return { count: script.length, duration: Date.now() - start };
    } catch (error) {
      throw d1Error("D1_EXEC_ERROR", ((error as Error).cause as Error).message);
    }
  }

  /** Every read sees every earlier commit, so a session needs no bookmark. */
  withSession(): Pick<D1Database, "prepare" | "batch"> & { getBookmark(): null } {
    return {
      prepare: (sql) => this.prepare(sql),
      batch: (statements) => this.batch(statements),
      getBookmark: () => null,
    };
  }

  async dump(): Promise<never> {
    throw d1Error("D1_DUMP_ERROR", "dump() is not supported: use `coracle sql export`");
  }
}

class D1PreparedStatement {
  readonly #database: string;
  readonly statement: string;
  readonly params: Value[];

  constructor(database: string, statement: string, params: Value[]) {
    this.#database = database;
    this.statement = statement;
    this.params = params;
  }

  bind(...values: unknown[]): D1PreparedStatement {
    return new D1PreparedStatement(this.#database, this.statement, values.map(toValue));
  }

  async first(column?: string): Promise<unknown> {
    const { columns, rows } = this.#query();
    if (!rows[0]) return null;

    const row = toObject(columns, rows[0]);
    if (column === undefined) return row;
    if (!Object.hasOwn(row, column)) throw d1Error("D1_COLUMN_NOTFOUND", `Column not found (${column})`);
    return row[column];
  }

  async all(): Promise<D1Result> {
    const script = parse(this.statement);
    return atomically(this.#database, script, () => run(this.#database, script, this.params));
  }

  run(): Promise<D1Result> {
    return this.all();
  }

  async raw(options?: { columnNames?: boolean }): Promise<unknown[][]> {
    const { columns, rows } = this.#query();
    return options?.columnNames ? [columns, ...rows] : rows;
  }

  #query(): Rows {
    const script = parse(this.statement);
    return atomically(this.#database, script, () => query(this.#database, script, this.params));
  }
}

function parse(sql: string): Statement[] {
  const script = splitStatements(sql);
  if (script.length === 0) throw d1Error("D1_ERROR", "No SQL statements detected.");
  if (script.some(({ keyword }) => TRANSACTION_CONTROL.has(keyword))) {
    throw d1Error(
      "D1_ERROR",
      "To execute a transaction, use batch() instead of the SQL BEGIN or SAVEPOINT statements.",
    );
  }
  return script;
}

/** Runs a script. As in D1, its last statement gets the parameters and returns the rows. */
function query(database: string, script: Statement[], parameters: Value[]): Rows {
  return script.map((statement) => executeIn(script, statement, database, parameters)).at(-1) as Rows;
}

function executeIn(script: Statement[], statement: Statement, database: string, parameters: Value[]): Rows {
  return execute(database, statement.sql, statement === script.at(-1) ? parametersFor(statement, parameters) : []);
}

/** Runs a script like `query`, and also reports what it has changed. */
function run(database: string, script: Statement[], parameters: Value[]): D1Result {
  const start = Date.now();
  const meta = { duration: 0, changes: 0, last_row_id: 0, changed_db: false, rows_read: 0, rows_written: 0 };
  let results: Row[] = [];

  for (const statement of script) {
    const { keyword } = statement;
    const isRowWrite = ROW_WRITES.has(keyword);
    const totalBefore = isRowWrite ? totalChanges(database) : 0;
    const { columns, rows } = executeIn(script, statement, database, parameters);
    results = rows.map((row) => toObject(columns, row));
    meta.rows_read += rows.length;

    if (isRowWrite) {
      const [total, direct, rowId] = execute(database, WRITE_COUNTERS).rows[0] as [number, number, number];
      // After a failover, the host has a new connection, whose total starts at 0.
      meta.changes += Math.max(total - totalBefore, direct);
      meta.last_row_id = rowId;
    }
    meta.changed_db ||= meta.changes > 0 || SCHEMA_WRITES.has(keyword);
  }

  meta.rows_written = meta.changes;
  meta.duration = Date.now() - start;
  return { success: true, results, meta };
}

/** A single statement needs no transaction, and without one the host retries it during a failover. */
function atomically<T>(database: string, script: Statement[], work: () => T): T {
  return script.length > 1 ? inTransaction(database, work) : work();
}

/** `work` is synchronous, so no other statement of the app can join the transaction. */
function inTransaction<T>(database: string, work: () => T): T {
  execute(database, "BEGIN IMMEDIATE");
  try {
    const result = work();
    execute(database, "COMMIT");
    return result;
  } catch (error) {
    try {
      execute(database, "ROLLBACK");
    } catch {
      // Some errors end the transaction themselves. After any other, the connection must not be used again.
      closeDatabases();
    }
    throw error;
  }
}

function toObject(columns: string[], values: unknown[]): Row {
  return Object.fromEntries(columns.map((column, index) => [column, values[index]]));
}
