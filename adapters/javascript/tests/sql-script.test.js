import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { importGuest } from "./support.js";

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
