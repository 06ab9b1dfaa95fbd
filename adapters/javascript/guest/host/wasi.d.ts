// The generated bindings of the WASI interfaces. A failed call throws an error with the WIT error as its `payload`.

declare module "wasi:io/poll@0.2.0" {
  export class Pollable {
    ready(): boolean;
  }
  export function poll(pollables: Pollable[]): Uint32Array;
}

declare module "wasi:clocks/monotonic-clock@0.2.0" {
  import type { Pollable } from "wasi:io/poll@0.2.0";

  export function now(): bigint;
  export function subscribeDuration(nanoseconds: bigint): Pollable;
}

declare module "wasi:cli/environment@0.2.0" {
  export function getEnvironment(): [name: string, value: string][];
  export function getArguments(): string[];
}

declare module "wasi:cli/exit@0.2.12" {
  export function exitWithCode(code: number): void;
}

declare module "wasi:filesystem/preopens@0.2.0" {
  export interface Descriptor {
    openAt(pathFlags: { symlinkFollow: boolean }, path: string, openFlags: object, flags: { read: true }): Descriptor;
    read(length: bigint, offset: bigint): [bytes: Uint8Array, isEnd: boolean];
  }
  export function getDirectories(): [directory: Descriptor, path: string][];
}

declare module "wasi:http/types@0.2.0" {
  import type { Pollable } from "wasi:io/poll@0.2.0";

  export type Result<T, E> = { tag: "ok"; val: T } | { tag: "err"; val: E };
  export type Variant = { tag: string; val?: string };
  export type ErrorCode = { tag: string; val?: unknown };
  export type StreamError = { tag: "closed" } | { tag: "last-operation-failed"; val: { toDebugString(): string } };

  export interface InputStream {
    read(length: bigint): Uint8Array;
    subscribe(): Pollable;
  }
  export interface OutputStream {
    checkWrite(): bigint;
    write(bytes: Uint8Array): void;
    subscribe(): Pollable;
  }

  export class Fields {
    static fromList(entries: [name: string, value: Uint8Array][]): Fields;
    entries(): [name: string, value: Uint8Array][];
  }
  export interface IncomingBody {
    stream(): InputStream;
  }
  export class OutgoingBody {
    static finish(body: OutgoingBody, trailers: undefined): void;
    write(): OutputStream;
  }

  export interface IncomingRequest {
    method(): Variant;
    scheme(): Variant | undefined;
    authority(): string | undefined;
    pathWithQuery(): string | undefined;
    headers(): Fields;
    consume(): IncomingBody;
  }
  export class OutgoingResponse {
    constructor(headers: Fields);
    setStatusCode(status: number): void;
    body(): OutgoingBody;
  }
  export class ResponseOutparam {
    private constructor();
    static set(outparam: ResponseOutparam, response: Result<OutgoingResponse, ErrorCode>): void;
  }

  export class OutgoingRequest {
    constructor(headers: Fields);
    setMethod(method: Variant): void;
    setScheme(scheme: Variant): void;
    setAuthority(authority: string): void;
    setPathWithQuery(path: string): void;
    body(): OutgoingBody;
  }
  export interface FutureIncomingResponse {
    subscribe(): Pollable;
    get(): Result<Result<IncomingResponse, ErrorCode>, undefined> | undefined;
  }
  export interface IncomingResponse {
    status(): number;
    headers(): Fields;
    consume(): IncomingBody;
  }
}

declare module "wasi:http/outgoing-handler@0.2.0" {
  import type { FutureIncomingResponse, OutgoingRequest } from "wasi:http/types@0.2.0";

  export function handle(request: OutgoingRequest, options: undefined): FutureIncomingResponse;
}
