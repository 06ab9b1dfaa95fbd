import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { importGuest } from "./support.js";

/** @type {string[]} */
const calls = [];

/** Returns its parameters as a row, and fails for a statement that has the word `fail`. */
class Connection {
  static open() {
    return new Connection();
  }

  /**
   * @param {string} sql
   * @param {object[]} parameters
   */
  execute(sql, parameters) {
    calls.push(sql);
    if (sql.includes("fail")) throw { payload: { tag: "io", val: "UNIQUE constraint failed: t.a" } };
    const values = sql.includes("changes()") ? [2n, 7n].map((val) => ({ tag: "integer", val })) : parameters;
    return { columns: values.map((_, index) => `c${index}`), rows: values.length > 0 ? [{ values }] : [] };
  }
}

/** @type {typeof import("../guest/d1.ts")} */
const { D1Database, closeDatabases } = importGuest("d1.ts", { Connection, drop: () => calls.push("close") });
const database = new D1Database("default");

test.beforeEach(() => {
  closeDatabases();
  calls.length = 0;
});

test("values are converted as by D1", async () => {
  const statement = database.prepare("SELECT").bind(true, 1.5, "a", null, Uint8Array.of(1, 2, 3).subarray(1));

  assert.deepEqual(await statement.first(), { c0: 1, c1: 1.5, c2: "a", c3: null, c4: [2, 3] });
  assert.deepEqual(await statement.bind(4).raw({ columnNames: true }), [["c0"], [4]]);
  assert.equal(await statement.bind().first("c0"), null);
  await assert.rejects(statement.first("x"), { message: "D1_COLUMN_NOTFOUND: Column not found (x)" });
  assert.throws(() => statement.bind(undefined), {
    message: "D1_TYPE_ERROR: Type 'undefined' not supported for value 'undefined'",
  });
});

test("only a write reports changes", async () => {
  const write = await database.prepare("/* a */ with t AS (SELECT 1) insert INTO u SELECT * FROM t").run();
  const read = await database.prepare("WITH t AS (SELECT 1) SELECT replace(a, 'b', 'c') FROM t").run();

  assert.deepEqual([write.meta.changes, write.meta.last_row_id, read.meta.changes], [2, 7, 0]);
});

test("a failed batch is rolled back", async () => {
  const batch = database.batch(["SELECT 1", "fail", "SELECT 2"].map((sql) => database.prepare(sql)));

  await assert.rejects(batch, { message: "D1_ERROR: UNIQUE constraint failed: t.a: SQLITE_CONSTRAINT" });
  assert.deepEqual(calls, ["BEGIN IMMEDIATE", "SELECT 1", "fail", "ROLLBACK"]);
});

test("every statement of a script runs, and a trigger stays whole", async () => {
  const trigger = "CREATE TRIGGER a AFTER INSERT ON t BEGIN SELECT CASE 1 WHEN 1 THEN 2 END; END";

  assert.equal((await database.exec(`-- ;\nSELECT ';''', "a;";;\n${trigger}; /* ; */`)).count, 2);
  assert.deepEqual(calls, ["BEGIN IMMEDIATE", `SELECT ';''', "a;"`, trigger, "COMMIT"]);
  assert.equal((await database.exec("DROP TABLE a\nDROP TABLE b\n")).count, 2);
});

test("scripts are split as the host splits them", () => {
  /** @type {typeof import("../guest/storage/sql-script.ts")} */
  const { splitStatements } = importGuest("storage/sql-script.ts", {});
  const file = new URL("../../../src/wasm/sqlite-client/testdata/statements.json", import.meta.url);
  /** @type {string[][]} */
  const scripts = JSON.parse(readFileSync(file, "utf8"));

  for (const statements of scripts) {
    const found = splitStatements(statements.join(";")).map(({ sql }) => sql);
    const expected = statements.map((sql) => sql.trimStart());
    assert.deepEqual(found, expected);
  }
});

test("an explicit transaction is rejected", async () => {
  await assert.rejects(database.prepare("begin").run(), /use batch\(\)/);
  assert.deepEqual(calls, []);
});

test("the connection is closed while the app waits", async () => {
  await database.prepare("SELECT 1").first();
  await database.prepare("SELECT 2").first();
  await setTimeout(1);

  assert.deepEqual(calls, ["SELECT 1", "SELECT 2", "close"]);
});
