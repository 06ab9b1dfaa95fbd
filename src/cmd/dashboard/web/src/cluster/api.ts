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

/** Why the cluster cannot be reached, according to the latest request. */
export const outage = new Observable<string | undefined>(undefined);

const SERVER_DOWN = "failed to reach `coracle dashboard`; is it still running?";
const STREAM_LOST = "the connection was lost";
const WRONG_TOKEN = "the dashboard's token is missing or wrong";
const BAD_GATEWAY = 502;
const NO_CLOSE_FRAME = 1006;

let token = "";
/** Set before anything is rendered. */
export let session: Session;

/** Verifies `candidate`, and uses it for all further requests. */
export async function openSession(candidate: string): Promise<Session> {
  if (!/^\w+$/.test(candidate)) throw new ApiError(401, WRONG_TOKEN);
  token = candidate;
  session = JSON.parse(await send("/session", {}));
  return session;
}

/** Returns a command line that acts on this page's cluster, whichever cluster the user's shell selects. */
export function commandLine(program: keyof Session["flags"], words: string, { metadata }: KubeObject): string {
  return `${program} ${words} -n ${metadata.namespace}${session.flags[program]}`;
}

/** Returns the body of the API server's response. */
export async function requestText(path: string, options: RequestOptions = {}): Promise<string> {
  try {
    const text = await send(`/proxy${path}`, options);
    outage.set(undefined);
    return text;
  } catch (error) {
    if (error instanceof ApiError) reportOutage(error);
    throw error;
  }
}

export async function request<T>(path: string, options: RequestOptions = {}): Promise<T> {
  return JSON.parse(await requestText(path, options));
}

/** The CLI's summaries of a workload, by their route. */
interface Summaries {
  urls: { uid?: string; urls: string[] };
  "dead-letters": { count: number };
  data: { databases: { name: string; size: number }[]; stores: { name: string; keys: number; hasMore: boolean }[] };
}

export async function readSummary<Route extends keyof Summaries>(
  route: Route,
  { namespace = "", name }: { namespace?: string; name: string },
  signal: AbortSignal,
): Promise<Summaries[Route]> {
  return JSON.parse(await send(`/${[route, namespace, name].map(encodeURIComponent).join("/")}`, { signal }));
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
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const socket = new WebSocket(`ws://${location.host}/stream${path}`, ["coracle.stream", `token.${token}`]);
    socket.binaryType = "arraybuffer";
    const decoder = new TextDecoder();
    let status = 0;
    let errorBody = "";

    const finish = (error?: unknown) => {
      signal.removeEventListener("abort", abort);
      socket.onmessage = socket.onclose = null;
      socket.close();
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
        if (status !== BAD_GATEWAY) outage.set(undefined);
        if (status === 200) handler.onOpen();
      } catch (error) {
        finish(error);
      }
    };
    socket.onclose = ({ code }) => {
      if (status === 200) {
        return finish(code === NO_CLOSE_FRAME ? new ApiError(0, STREAM_LOST) : undefined);
      }
      const error = status === 0 ? new ApiError(0, SERVER_DOWN) : statusError(status, errorBody);
      reportOutage(error);
      finish(error);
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

/** Whether `error` concerns the whole page. Such an error, or that of its retry, becomes the {@link outage}. */
export function isOutage(error: ApiError): boolean {
  return (
    [SERVER_DOWN, STREAM_LOST, WRONG_TOKEN].includes(error.message) ||
    error.message.startsWith("failed to reach the API server")
  );
}

function reportOutage(error: ApiError) {
  outage.set(isOutage(error) ? error.message : undefined);
}

/** Appends the parameters that have a value. */
export function withQuery(path: string, parameters: Record<string, string | number | boolean | undefined>): string {
  const entries = Object.entries(parameters).filter(([, value]) => value !== undefined && value !== "");
  const query = new URLSearchParams(entries.map(([name, value]) => [name, String(value)]));
  return entries.length > 0 ? `${path}?${query}` : path;
}

/** Resolves after `ms`, or as soon as `signal` aborts. */
export function sleep(ms: number, signal: AbortSignal): Promise<void> {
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
