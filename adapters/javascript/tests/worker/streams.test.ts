import { differs, equal, fails, sleep, test } from "./harness.ts";

const REASON = new Error("stop");

/** Returns a source with one chunk that stays open, a destination, and the calls that they get. */
function endpoints() {
  const calls: string[] = [];
  const record = (call: string) => (value?: unknown) => void calls.push(`${call} ${value}`);
  const source = new ReadableStream({ start: (controller) => controller.enqueue("a"), cancel: record("cancel") });
  const destination = new WritableStream({ write: record("write"), abort: record("abort") });
  return { source, destination, calls };
}

function abortedSignal(): AbortSignal {
  const controller = new AbortController();
  controller.abort(REASON);
  return controller.signal;
}

test("a pipe with a signal copies all chunks and closes the destination", async () => {
  const { signal } = new AbortController();
  const source = new Blob(["é"]).stream();
  const chunks: string[] = [];
  const destination = new WritableStream({
    write: (chunk) => void chunks.push(chunk),
    close: () => void chunks.push("end"),
  });
  await source.pipeThrough(new TextDecoderStream(), { signal }).pipeTo(destination, { signal });

  equal(chunks, ["é", "end"]);
});

test("an abort cancels the source and aborts the destination", async () => {
  const { source, destination, calls } = endpoints();
  await fails(() => source.pipeTo(destination, { signal: abortedSignal() }), /stop/);

  equal(calls.sort(), ["abort Error: stop", "cancel Error: stop"]);
  equal([source.locked, destination.locked], [false, false]);
});

test("an abort interrupts a pipe that waits for its source", async () => {
  const { source, destination, calls } = endpoints();
  const controller = new AbortController();
  const pipe = source.pipeTo(destination, { signal: controller.signal }).catch((error) => calls.push(`${error}`));
  await sleep(1);
  controller.abort(REASON);
  // A pipe needs only microtasks, so it settles before any timer.
  await Promise.race([pipe, sleep(1)]);

  const reason = "the standard does not wait for the next chunk";
  const coracle = ["write a", "cancel Error: stop", "abort Error: stop", "Error: stop"];
  equal(calls, differs({ reason, coracle, workerd: ["write a"] }));
});

test("an abort can leave both streams usable", async () => {
  const { source, destination, calls } = endpoints();
  const options = { signal: abortedSignal(), preventAbort: true, preventCancel: true };
  await fails(() => source.pipeTo(destination, options), /stop/);

  await destination.getWriter().write((await source.getReader().read()).value);
  equal(calls, ["write a"]);
});

test("a pipe with a signal passes on the errors of both ends", async () => {
  const { signal } = new AbortController();
  const { source, destination, calls } = endpoints();
  const fail = () => Promise.reject(REASON);

  await fails(() => source.pipeTo(new WritableStream({ write: fail }), { signal }), /stop/);
  await fails(() => new ReadableStream({ pull: fail }).pipeTo(destination, { signal }), /stop/);
  equal(calls, ["cancel Error: stop", "abort Error: stop"]);
});

test("an abort of pipeThrough fails the result", async () => {
  const result = endpoints().source.pipeThrough(new TransformStream(), { signal: abortedSignal() });

  await fails(() => result.getReader().read(), /stop/);
});
