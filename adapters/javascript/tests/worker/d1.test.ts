import type { D1Database } from "@cloudflare/workers-types";
import { differs, equal, fails, sleep, test } from "./harness.ts";

function reset(database: D1Database) {
  const statements = [
    "DROP TABLE IF EXISTS notes",
    "DROP TABLE IF EXISTS users",
    "CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT UNIQUE)",
    "CREATE TABLE notes (user INTEGER REFERENCES users ON DELETE CASCADE)",
    "INSERT INTO users VALUES (1, 'a'), (2, 'b')",
    "INSERT INTO notes VALUES (1), (1), (2)",
  ];
  return database.batch(statements.map((sql) => database.prepare(sql)));
}

test("values are converted in both directions", async ({ DB }) => {
  const values = [true, 1.5, "é", null, Uint8Array.of(1, 2, 3).subarray(1), Number.MAX_SAFE_INTEGER];
  const statement = DB.prepare("SELECT ? a, ? b, ? c, ? d, ? e, ? f").bind(...values);

  equal(await statement.first(), { a: 1, b: 1.5, c: "é", d: null, e: [2, 3], f: Number.MAX_SAFE_INTEGER });
  await fails(() => statement.bind(undefined), /^D1_TYPE_ERROR: Type 'undefined' not supported for value 'undefined'$/);
});

test("a bound number is a real in a division", async ({ DB }) => {
  await reset(DB);
  const select = DB.prepare("SELECT 7 / ?1, typeof(?2) LIMIT ?1").bind(2, true);
  const insert = DB.prepare("INSERT INTO users VALUES (?1, ?1) RETURNING typeof(id), name, '/'").bind(3);

  equal(await select.raw(), [[3.5, "real"]]);
  const text = differs({ reason: "apps have stored whole numbers as text", coracle: "3", workerd: "3.0" });
  equal(await insert.raw(), [["integer", text, "/"]]);
});

test("first and raw select from the rows", async ({ DB }) => {
  const statement = DB.prepare("SELECT 4 a WHERE ?");

  equal(await statement.bind(true).raw({ columnNames: true }), [["a"], [4]]);
  equal(await statement.bind(true).first("a"), 4);
  equal(await statement.bind(false).first("a"), null);
  await fails(() => statement.bind(true).first("x"), /^D1_COLUMN_NOTFOUND: Column not found \(x\)$/);
});

test("only a write reports changes", async ({ DB }) => {
  await reset(DB);
  const write = await DB.prepare(
    "/* a */ with t AS (VALUES ('c'), ('d')) insert INTO users (name) SELECT * FROM t",
  ).run();
  const read = await DB.prepare("WITH t AS (SELECT 'a' a) SELECT replace(a, 'b', 'c') FROM t").run();

  equal([write.meta.changes, write.meta.last_row_id, write.meta.changed_db], [2, 4, true]);
  equal([read.meta.changes, read.meta.changed_db], [0, false]);
});

test("changes include cascades, but not earlier statements", async ({ DB }) => {
  await reset(DB);
  const remove = async (id: number) => (await DB.prepare("DELETE FROM users WHERE id = ?").bind(id).run()).meta.changes;

  equal([await remove(1), await remove(1)], [3, 0]);
  await sleep(1);
  equal(await remove(2), 2);
});

test("a failed batch is rolled back", async ({ DB }) => {
  await reset(DB);
  const insert = DB.prepare("INSERT INTO users (name) VALUES (?)");

  const message = /^D1_ERROR: UNIQUE constraint failed: users.name: SQLITE_CONSTRAINT/;
  await fails(() => DB.batch([insert.bind("c"), insert.bind("a"), insert.bind("d")]), message);
  equal(await DB.prepare("SELECT name FROM users ORDER BY id").raw(), [["a"], ["b"]]);
});

test("exec runs a statement per line, and a trigger stays whole", async ({ DB }) => {
  await reset(DB);
  const body = "BEGIN UPDATE users SET name = CASE 1 WHEN 1 THEN ';' END WHERE id = 1; END";

  equal((await DB.exec(`CREATE TRIGGER a AFTER DELETE ON notes ${body};\nDELETE FROM notes;`)).count, 2);
  equal((await DB.exec("DELETE FROM users WHERE id = 2\nDROP TABLE notes\n")).count, 2);
  equal(await DB.prepare("SELECT name FROM users").raw(), [[";"]]);
});

test("an explicit transaction is rejected", async ({ DB }) => {
  await fails(() => DB.prepare("begin").run(), /To execute a transaction/);
});

test("last_insert_rowid() lasts until the app waits", async ({ DB }) => {
  await reset(DB);
  const select = DB.prepare("SELECT last_insert_rowid() id");
  await DB.prepare("INSERT INTO users VALUES (7, 'c')").run();
  equal(await select.first("id"), 7);

  await sleep(1);
  const reason = "a waiting instance holds no connection, because a container has fewer connections than instances";
  equal(await select.first("id"), differs({ reason, coracle: 0, workerd: 7 }));
});
