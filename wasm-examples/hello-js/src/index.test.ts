import assert from "node:assert/strict";
import { test } from "node:test";
import app from "./index";

test("greets by name", async () => {
  const response = await app.request("/?name=test");

  assert.equal(await response.text(), "Hello from JavaScript, test\n");
});
