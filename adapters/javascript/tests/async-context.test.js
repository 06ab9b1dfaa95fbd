import assert from "node:assert/strict";
import { test } from "node:test";
import { load } from "./support.js";

/** Each expression passes an asynchronous boundary, and gives the store that it sees behind it. */
const BOUNDARIES = {
  await: "(async () => { await sleep(); return store(); })()",
  "a rejection": "(async () => { try { await Promise.reject(); } catch { return store(); } })()",
  "a call of then": "sleep().then(store)",
  finally: "new Promise((resolve) => sleep().finally(() => resolve(store())))",
  "a shared promise": "shared.then(store)",
  "a timer": "new Promise((resolve) => setTimeout(() => resolve(store())))",
  "a timer of a module that loads earlier": "new Promise((resolve) => schedule(() => resolve(store())))",
  "an immediate": "new Promise((resolve) => setImmediate(() => resolve(store())))",
  "a tick": "new Promise((resolve) => process.nextTick(() => resolve(store())))",
  "an awaited thenable": "(async () => { return [await lazy][0]; })()",
  "a returned thenable": "(async () => lazy)()",
  "a thenable in a chain": "sleep().then(() => lazy)",
  "an async generator": `(async () => {
    for await (const seen of (async function* () { await sleep(); yield store(); })()) return seen === store() && seen;
  })()`,
  "a stream's source": "first(new ReadableStream({ pull: (controller) => controller.enqueue(store()) }))",
  "a transformer": `first(new Response("a").body.pipeThrough(
    new TransformStream({ transform: (_, controller) => controller.enqueue(store()) })))`,
  "a host call": "(async () => { await new Response('a').text(); return store(); })()",
  "a snapshot": "Promise.resolve(AsyncLocalStorage.snapshot()).then((run) => storage.exit(() => run(store)))",
  "a bound function": "Promise.resolve(AsyncResource.bind(store)).then((bound) => storage.run('other', bound))",
};

const { app } = await load({
  "early.js": "export const schedule = setTimeout;",
  "index.ts": `import { schedule } from "./early.js";
    import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
    export const storage = new AsyncLocalStorage();
    export const other = new AsyncLocalStorage();
    const store = () => storage.getStore();
    const sleep = () => new Promise((resolve) => setTimeout(resolve, 1));
    const shared = storage.run("creator", sleep);
    const lazy = { then: (resolve) => resolve(store()) };
    const first = async (stream) => (await stream.getReader().read()).value;
    export const boundaries = {
      ${Object.entries(BOUNDARIES).map(([name, code]) => `${JSON.stringify(name)}: () => ${code}`)}
    };`,
});

for (const name of Object.keys(BOUNDARIES)) {
  test(`interleaved tasks keep their stores across ${name}`, async () => {
    const task = app.boundaries[name];
    const seen = await Promise.all([app.storage.run("a", task), task(), app.storage.run("b", task)]);

    assert.deepEqual(seen, ["a", undefined, "b"]);
    assert.equal(app.storage.getStore(), undefined);
  });
}

test("storages are independent, and an exception restores the store", () => {
  const seen = app.storage.run("outer", () => {
    assert.throws(() => app.storage.run("inner", assert.fail));
    return app.other.run("other", () => [app.storage.getStore(), app.other.getStore()]);
  });

  assert.deepEqual(seen, ["outer", "other"]);
});
