// `MessageChannel`, within one instance. Libraries such as React schedule their work with it.

import { setTimeout } from "../host/timers.ts";
import { MessageEvent } from "./events.ts";

let entangle: (first: MessagePort, second: MessagePort) => void;

export class MessagePort extends EventTarget {
  #peer: MessagePort | undefined;
  /** The messages that have arrived before `start`, or `undefined` after it. */
  #backlog: unknown[] | undefined = [];
  #isClosed = false;
  #onmessage: ((event: Event) => void) | null = null;

  static {
    entangle = (first, second) => {
      first.#peer = second;
      second.#peer = first;
    };
  }

  constructor() {
    super();
    this.addEventListener("message", (event) => this.#onmessage?.(event));
  }

  get onmessage(): ((event: Event) => void) | null {
    return this.#onmessage;
  }

  set onmessage(handler: ((event: Event) => void) | null) {
    this.#onmessage = handler;
    this.start();
  }

  postMessage(message: unknown, options?: Transferable[] | StructuredSerializeOptions): void {
    const data = structuredClone(message, Array.isArray(options) ? { transfer: options } : (options ?? {}));
    if (this.#peer && !this.#isClosed) this.#peer.#receive(data);
  }

  start(): void {
    const backlog = this.#backlog ?? [];
    this.#backlog = undefined;
    for (const data of backlog) this.#receive(data);
  }

  close(): void {
    this.#isClosed = true;
  }

  #receive(data: unknown): void {
    if (this.#backlog) this.#backlog.push(data);
    else setTimeout(() => this.#isClosed || this.dispatchEvent(new MessageEvent("message", { data })), 0);
  }
}

export class MessageChannel {
  readonly port1 = new MessagePort();
  readonly port2 = new MessagePort();

  constructor() {
    entangle(this.port1, this.port2);
  }
}
