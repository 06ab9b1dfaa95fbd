/** Requests and streams through the dashboard's server. */

import { Observable } from "./observable";
import type { KubeObject } from "./types";

/** A failed request. `code` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(
    readonly code: number,
    message: string,
  ) {
    super(message);
  }

  /** Whether the same request may succeed soon. */
  get isTransient(): boolean {
    return this.code === 0 || this.code === 429 || this.code >= 500;
  }

  static from(error: unknown): ApiError {
    return error instanceof ApiError ? error : new ApiError(0, error instanceof Error ? error.message : String(error));
  }
}

export interface Session {
  namespace: string;
  cluster: string;
  /** The flags that select the cluster. Each follows a space, and is quoted for a shell. */
  flags: { coracle: string; kubectl: string };
}

interface RequestOptions {
  method?: string;
  body?: unknown;
  contentType?: string;
  signal?: AbortSignal;
}

/** Why the page's data may be out of date, according to the latest heartbeat. */
export const outage = new Observable<string | undefined>(undefined);

const SERVER_DOWN = "failed to reach `coracle dashboard`; if it was restarted, open the new URL that it printed";
const STREAM_LOST = "the connection was lost";
const WRONG_TOKEN = "the dashboard's token is missing or wrong";
const RESTARTED = "`coracle dashboard` was restarted; open the new URL that it printed";
const UNAUTHORIZED = "the cluster rejects your credential, which may have expired; renew it and restart the dashboard";
const NO_RESPONSE = "the API server does not respond";
const HEARTBEAT_INTERVAL_MS = 4000;
const HEARTBEAT_TIMEOUT_MS = 5000;
/** The interval during an outage, and the shortest one otherwise. */
const HEARTBEAT_RETRY_MS = 500;
const NO_CLOSE_FRAME = 1006;

let token = "";
/** Set before anything is rendered. */
export let session: Session;
/** Aborts when a heartbeat times out, because the connections of the open streams may be dead too. */
let connections = new AbortController();
/** Aborts to send the next heartbeat early. */
let heartbeatPause = new AbortController();

/** Verifies `candidate`, and uses it for all further requests. */
export async function openSession(candidate: string): Promise<Session> {
  if (!/^\w+$/.test(candidate)) throw new ApiError(401, WRONG_TOKEN);
  token = candidate;
  session = JSON.parse(await send("/session", {}));
  return session;
}

/** Keeps {@link outage} up to date. A silent watch looks the same whether nothing changes or the server is frozen. */
export async function sendHeartbeats() {
  document.addEventListener("visibilitychange", () => heartbeatPause.abort());
  for (;;) {
    heartbeatPause = new AbortController();
    outage.set(await checkServer());
    await sleep(HEARTBEAT_RETRY_MS);
    if (!outage.value) await sleep(HEARTBEAT_INTERVAL_MS, heartbeatPause.signal);
  }
}

/** Returns the reason if the API server cannot serve current data. */
async function checkServer(): Promise<string | undefined> {
  const signal = AbortSignal.timeout(HEARTBEAT_TIMEOUT_MS);
  try {
    await send("/proxy/readyz", { signal });
    return undefined;
  } catch (thrown) {
    if (signal.aborted) {
      connections.abort(new ApiError(0, STREAM_LOST));
      connections = new AbortController();
      return NO_RESPONSE;
    }

    const error = ApiError.from(thrown);
    if (error.code === 401) return error.message === WRONG_TOKEN ? RESTARTED : UNAUTHORIZED;
    if (isOutage(error)) return error.message;
    return error.code >= 500 ? "the API server is not ready" : undefined;
  }
}

/** Returns a command line that acts on this page's cluster, whichever cluster the user's shell selects. */
export function commandLine(program: keyof Session["flags"], words: string, { metadata }: KubeObject): string {
  return `${program} ${words} -n ${metadata.namespace}${session.flags[program]}`;
}

/** Returns the body of the API server's response. */
export function requestText(path: string, options: RequestOptions = {}): Promise<string> {
  return send(`/proxy${path}`, options).catch((error) => {
    suspectOutage(error);
    throw error;
  });
}

export async function request<T>(path: string, options: RequestOptions = {}): Promise<T> {
  return JSON.parse(await requestText(path, options));
}

/** The CLI's results for a workload, by their route. */
interface WorkloadResults {
  urls: { urls: string[] };
  "dead-letters": { count: number };
  data: {
    locations: string[];
    databases: { name: string; size: number }[];
    stores: { name: string; keys: number; hasMore: boolean }[];
    /** Why the sizes are missing. */
    error?: string;
  };
  autoscaling: { warnings: string[] };
  app: { deleted: boolean };
}

export async function requestWorkload<Route extends keyof WorkloadResults>(
  route: Route,
  { kind, metadata: { namespace = "", name } }: KubeObject,
  options: RequestOptions & { query?: Parameters<typeof withQuery>[1] },
): Promise<WorkloadResults[Route]> {
  const path = `/workloads/${[kind, namespace, name, route].map(encodeURIComponent).join("/")}`;
  return JSON.parse(await send(withQuery(path, options.query ?? {}), options));
}

async function send(url: string, { method, body, contentType, signal }: RequestOptions): Promise<string> {
  const headers: Record<string, string> = { authorization: `Bearer ${token}` };
  if (body !== undefined) headers["content-type"] = contentType ?? "application/json";

  const [status, text] = await fetch(url, { method, headers, body: JSON.stringify(body), signal })
    .then(async (response) => [response.status, await response.text()] as const)
    .catch((error) => Promise.reject(signal?.aborted ? error : new ApiError(0, SERVER_DOWN)));
  if (status >= 300) throw statusError(status, text);
  return text;
}

export interface StreamHandler {
  onOpen(): void;
  /** Receives the body in pieces, which need not end at a newline. Throwing fails the stream. */
  onText(text: string): void;
}

/** Runs a GET over a WebSocket, which does not count against the browser's six connections. Resolves at its end. */
export function stream(path: string, signal: AbortSignal, handler: StreamHandler): Promise<void> {
  return openSocket(`/stream${path}`, signal, handler);
}

/** Returns a receiver of text that passes each complete line to `onLine`. */
export function splitLines(onLine: (line: string) => void): (text: string) => void {
  let partialLine = "";
  return (text) => {
    const lines = (partialLine + text).split("\n");
    partialLine = lines.pop() ?? "";
    for (const line of lines) if (line) onLine(line);
  };
}

/** Like {@link stream}, for a route of the dashboard's server. */
export function openSocket(route: string, stop: AbortSignal, handler: StreamHandler): Promise<void> {
  const signal = AbortSignal.any([stop, connections.signal]);
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const socket = new WebSocket(`ws://${location.host}${route}`, ["coracle.stream", `token.${token}`]);
    socket.binaryType = "arraybuffer";
    const decoder = new TextDecoder();
    let status = 0;
    let errorBody = "";

    const finish = (error?: unknown) => {
      signal.removeEventListener("abort", abort);
      socket.onmessage = socket.onclose = null;
      socket.close();
      suspectOutage(error);
      error ? reject(error) : resolve();
    };
    const abort = () => finish(signal.reason);
    signal.addEventListener("abort", abort);

    socket.onmessage = ({ data }: MessageEvent<string | ArrayBuffer>) => {
      try {
        if (typeof data !== "string") {
          const text = decoder.decode(data, { stream: true });
          if (status === 200) handler.onText(text);
          else errorBody += text;
          return;
        }
        status = Number(data);
        if (status === 200) handler.onOpen();
      } catch (error) {
        finish(error);
      }
    };
    socket.onclose = ({ code }) => {
      if (status === 200) {
        return finish(code === NO_CLOSE_FRAME ? new ApiError(0, STREAM_LOST) : undefined);
      }
      finish(status === 0 ? new ApiError(0, SERVER_DOWN) : statusError(status, errorBody));
    };
  });
}

function statusError(code: number, body: string): ApiError {
  try {
    const { message } = JSON.parse(body);
    if (typeof message === "string") return new ApiError(code, message);
  } catch {
    // The kubelet's errors are plain text.
  }
  return new ApiError(code, body.trim().slice(0, 500) || `status ${code}`);
}

/** Whether `error` concerns the whole page, so that the {@link outage} explains it. */
export function isOutage(error: ApiError): boolean {
  return (
    error.code === 401 ||
    [SERVER_DOWN, STREAM_LOST].includes(error.message) ||
    error.message.startsWith("failed to reach the API server")
  );
}

function suspectOutage(error: unknown) {
  if (error instanceof ApiError && isOutage(error)) heartbeatPause.abort();
}

/** Appends the parameters that have a value. */
export function withQuery(path: string, parameters: Record<string, string | number | boolean | undefined>): string {
  const entries = Object.entries(parameters).filter(([, value]) => value !== undefined && value !== "");
  const query = new URLSearchParams(entries.map(([name, value]) => [name, String(value)]));
  return entries.length > 0 ? `${path}?${query}` : path;
}

/** Resolves after `ms`, or as soon as `signal` aborts. */
export function sleep(ms: number, signal = new AbortController().signal): Promise<void> {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, signal.aborted ? 0 : ms);
    signal.addEventListener("abort", wake);
  });
}

/** Returns the delay before a retry in milliseconds, with jitter. */
export function backoff(failures: number): number {
  return Math.min(250 * 2 ** failures, 5000) * (0.5 + Math.random() / 2);
}
