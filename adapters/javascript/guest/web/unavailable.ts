// Globals that throw on use. Packages mention them while they load, and expect the failures of Workers.

function unavailable(name: string): Error {
  return new Error(`${name} is not available as Wasm: to run on Node.js, set target = "linux" in coracle.toml`);
}

function unavailableClass(name: string) {
  return class {
    constructor() {
      throw unavailable(name);
    }
  };
}

export const WebSocket = Object.assign(unavailableClass("WebSocket"), {
  CONNECTING: 0,
  OPEN: 1,
  CLOSING: 2,
  CLOSED: 3,
});

export const WebAssembly = {
  compile: () => Promise.reject(unavailable("WebAssembly.compile")),
  instantiate: () => Promise.reject(unavailable("WebAssembly.instantiate")),
  validate: () => false,
  Global: unavailableClass("WebAssembly.Global"),
  Instance: unavailableClass("WebAssembly.Instance"),
  Memory: unavailableClass("WebAssembly.Memory"),
  Module: unavailableClass("WebAssembly.Module"),
  Table: unavailableClass("WebAssembly.Table"),
  CompileError: class CompileError extends Error {},
  LinkError: class LinkError extends Error {},
  RuntimeError: class RuntimeError extends Error {},
};
