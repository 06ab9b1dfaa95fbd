// The guest's memory management, with a fake of the engine's allocator.

import assert from "node:assert/strict";
import { test } from "node:test";
import vm from "node:vm";
import { importGuest } from "./support.js";

test("a call frees its arguments to the host, but not the result of the previous call", () => {
  let last = 0;
  /** @type {number[]} */
  const freed = [];
  const realm = vm.createContext({ symbolDispose: Symbol(), $realloc: () => ++last, $dealloc: freed.push.bind(freed) });
  /** @type {typeof import("../guest/host/event-loop.ts")} */
  const loop = importGuest("host/event-loop.ts", { poll: vm.runInContext("() => {}", realm) });

  for (let call = 0; call < 2; call++) {
    loop.beginCall();
    realm.$realloc();
    loop.endCall();
    // The bindings copy an error message after the export has returned, and the engine frees that copy.
    realm.$realloc();
  }
  assert.deepEqual(freed, [1, 3]);
});
