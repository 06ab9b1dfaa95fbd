// `cloudflare:workers`.

export { env } from "coracle:env";

export function waitUntil(promise: Promise<unknown>): void {
  Reflect.get(globalThis, Symbol.for("coracle.waitUntil"))(promise);
}

export class WorkerEntrypoint {
  constructor(
    protected ctx: unknown,
    protected env: unknown,
  ) {}
}
