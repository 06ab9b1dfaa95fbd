// `process`. The engine provides `process.env`. `versions.node` stays unset, so that packages choose their web code.

const start = performance.now();
const process = globalThis.process;
const ignoreListener = () => process;

function output(log: (line: string) => void) {
  return {
    isTTY: false,
    write(text: unknown): boolean {
      log(String(text).replace(/\n$/, ""));
      return true;
    },
  };
}

function highResolutionTime([seconds, nanoseconds]: [number, number] = [0, 0]): [number, number] {
  const elapsed = performance.now() * 1e6 - seconds * 1e9 - nanoseconds;
  return [Math.floor(elapsed / 1e9), Math.floor(elapsed % 1e9)];
}

Object.assign(process, {
  arch: "wasm32",
  argv: [],
  pid: 1,
  platform: "wasi",
  version: "v22.0.0",
  versions: {},
  stdout: output(console.log),
  stderr: output(console.error),
  cwd: () => "/app",
  emitWarning: (warning: unknown) => console.warn(warning),
  exit(code = 0): never {
    throw new Error(`the app called process.exit(${code})`);
  },
  hrtime: Object.assign(highResolutionTime, { bigint: () => BigInt(Math.floor(performance.now() * 1e6)) }),
  nextTick: (callback: (...parameters: unknown[]) => void, ...parameters: unknown[]) =>
    queueMicrotask(() => callback(...parameters)),
  uptime: () => (performance.now() - start) / 1000,
  // A component gets no signals or other events of a process.
  emit: () => false,
  listeners: () => [],
  addListener: ignoreListener,
  on: ignoreListener,
  once: ignoreListener,
  off: ignoreListener,
  removeAllListeners: ignoreListener,
  removeListener: ignoreListener,
});

export const { arch, argv, cwd, emitWarning, env, exit, hrtime, nextTick, off, on, once, pid, platform } = process;
export const { removeListener, stderr, stdout, uptime, version, versions } = process;
export default process;
