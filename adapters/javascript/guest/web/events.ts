// The event classes of the minimum common web platform API.

/** The engine's own requires its second argument. */
export class CustomEvent extends Event {
  readonly detail: unknown;

  constructor(type: string, init?: CustomEventInit) {
    super(type, init ?? {});
    this.detail = init?.detail ?? null;
  }
}

export class ErrorEvent extends Event {
  readonly message: string;
  readonly filename: string;
  readonly lineno: number;
  readonly colno: number;
  readonly error: unknown;

  constructor(type: string, init?: ErrorEventInit) {
    super(type, init ?? {});
    this.message = init?.message ?? "";
    this.filename = init?.filename ?? "";
    this.lineno = init?.lineno ?? 0;
    this.colno = init?.colno ?? 0;
    this.error = init?.error;
  }
}

export class MessageEvent extends Event {
  readonly data: unknown;
  readonly origin: string;
  readonly lastEventId: string;
  readonly source: unknown;
  readonly ports: readonly unknown[];

  constructor(type: string, init?: MessageEventInit) {
    super(type, init ?? {});
    this.data = init?.data === undefined ? null : init.data;
    this.origin = init?.origin ?? "";
    this.lastEventId = init?.lastEventId ?? "";
    this.source = init?.source ?? null;
    this.ports = init?.ports ?? [];
  }
}
