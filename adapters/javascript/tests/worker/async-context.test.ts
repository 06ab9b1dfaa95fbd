import { AsyncLocalStorage } from "node:async_hooks";
import { differs, equal, sleep, test } from "./harness.ts";

const storage = new AsyncLocalStorage<string>();

test("interleaved tasks keep their stores across timers and calls of the host", async (env) => {
  async function task(delay: number) {
    await sleep(delay);
    const seen = [storage.getStore()];
    await env.DB.prepare("SELECT 1").all();
    seen.push(storage.getStore());
    seen.push(await env.KV.get("absent").then(() => storage.getStore()));
    await (await fetch("data:,a")).text();
    return [...seen, storage.getStore()].join("");
  }

  equal(await Promise.all([storage.run("a", task, 5), task(2), storage.run("b", task, 0)]), ["aaaa", "", "bbbb"]);
  equal(storage.getStore(), undefined);
});

test("a stream's source has a store, and its reader keeps its own", async () => {
  const pull = (controller: ReadableStreamDefaultController) => controller.enqueue(storage.getStore());
  const stream = storage.run("creator", () => new ReadableStream({ pull }, { highWaterMark: 0 }));
  const read = async () => [(await stream.getReader().read()).value, storage.getStore()];

  const reason = "the engine's streams do not show which read causes a pull";
  equal(await storage.run("reader", read), [differs({ reason, coracle: "creator", workerd: "reader" }), "reader"]);
});
