/** The live log of one container, in one Pod or in all replicas. */

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, backoff, sleep, stream, withQuery } from "../cluster/api";
import { objectPath } from "../cluster/kinds";
import { LINES_MAX, LogBuffer, mergeLogs } from "../cluster/log_buffer";
import { containerStatuses, podContainers } from "../cluster/status";
import type { Pod } from "../cluster/types";
import { Empty, ErrorNotice } from "../components/common";

interface Log {
  /** `undefined` until the stream has opened. */
  lines?: string[];
  error?: ApiError;
}

/** One run of a container. */
interface Source {
  prefix: string;
  path: string;
  restartCount: number;
}

const RENDER_DELAY_MS = 100;
/** Each takes a WebSocket. */
const PODS_MAX = 50;

export function Logs({ pods }: { pods: Pod[] }) {
  const names = [...new Set(pods.flatMap(podContainers).map(({ name }) => name))];
  const annotated = pods[0]?.metadata.annotations?.["kubectl.kubernetes.io/default-container"];
  const [chosen, setContainer] = useState<string>();
  const container = chosen ?? names.find((name) => name === annotated) ?? names[0];
  const [flags, setFlags] = useState({ Previous: false, Timestamps: false, Wrap: true });
  const [filter, setFilter] = useState("");

  const shown = pods.slice(0, PODS_MAX);
  const sources = shown.flatMap((pod): Source[] => {
    const status = containerStatuses(pod).find(({ name }) => name === container);
    if (!status || (status.state?.waiting && status.restartCount === 0 && !status.lastState?.terminated)) return [];
    const path = withQuery(`${objectPath("Pod", pod)}/log`, {
      container,
      follow: !flags.Previous && !!status.state?.running,
      previous: flags.Previous,
      timestamps: true,
      tailLines: Math.ceil(LINES_MAX / shown.length),
    });
    return [{ prefix: pods.length > 1 ? `[${pod.metadata.name}] ` : "", path, restartCount: status.restartCount }];
  });

  const logs = Object.entries(useLogs(sources));
  const error = logs.find(([, log]) => log.error)?.[1].error;
  const opened = logs.flatMap(([prefix, { lines }]) => (lines ? { prefix, lines } : []));
  const lines = opened.length > 0 ? mergeLogs(opened, flags.Timestamps) : undefined;
  const matching = lines?.filter((line) => line.toLowerCase().includes(filter.toLowerCase()));

  // The view follows the log unless the user has scrolled up.
  const scroller = useRef<HTMLElement>(null);
  const isAtEnd = useRef(true);
  useLayoutEffect(() => {
    if (isAtEnd.current) scroller.current?.scrollTo({ top: scroller.current.scrollHeight });
  });
  const onScroll = ({ currentTarget: { scrollHeight, scrollTop, clientHeight } }: { currentTarget: HTMLElement }) => {
    isAtEnd.current = scrollHeight - scrollTop - clientHeight < 20;
  };

  return (
    <div class="panel">
      <div class="toolbar">
        <input
          type="search"
          placeholder="Filter lines  ( / )"
          aria-label="Filter lines"
          onInput={(event) => setFilter(event.currentTarget.value)}
        />
        <select aria-label="Container" value={container} onChange={(event) => setContainer(event.currentTarget.value)}>
          {names.map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
        {Object.entries(flags).map(([name, isSet]) => (
          <label key={name}>
            <input type="checkbox" checked={isSet} onChange={() => setFlags({ ...flags, [name]: !isSet })} /> {name}
          </label>
        ))}
        {pods.length > PODS_MAX && <output class="muted">{`${PODS_MAX} of ${pods.length} Pods`}</output>}
      </div>
      <ErrorNotice error={error} what="the log" />
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: a scrollable region must be reachable by keyboard. */}
      <section class="code" aria-label="Log" tabIndex={0} ref={scroller} onScroll={onScroll}>
        {sources.length === 0 && <Empty>The container has not started.</Empty>}
        {matching?.length === 0 && <Empty>{filter ? "No lines match the filter." : "The log is empty."}</Empty>}
        <pre class={flags.Wrap ? "wrap" : undefined}>{matching?.join("\n")}</pre>
      </section>
    </div>
  );
}

/** Streams the logs, and returns them by prefix. A reconnect replaces the lines with a new tail. */
function useLogs(sources: Source[]): Record<string, Log> {
  const [logs, setLogs] = useState<Record<string, Log>>({});
  const key = JSON.stringify(sources);

  useEffect(() => {
    setLogs({});
    const controller = new AbortController();
    for (const { prefix, path } of JSON.parse(key) as Source[]) {
      const onChange = (log: Log) => controller.signal.aborted || setLogs((others) => ({ ...others, [prefix]: log }));
      void followLog(path, controller.signal, onChange);
    }
    return () => controller.abort();
  }, [key]);
  return logs;
}

async function followLog(path: string, signal: AbortSignal, onChange: (log: Log) => void) {
  let buffer: LogBuffer | undefined;
  let error: ApiError | undefined;
  let isScheduled = false;
  const publish = () => {
    if (isScheduled) return;
    isScheduled = true;
    setTimeout(() => {
      isScheduled = false;
      onChange({ lines: buffer?.lines(), error });
    }, RENDER_DELAY_MS);
  };

  const onOpen = () => {
    [buffer, error] = [new LogBuffer(), undefined];
    publish();
  };
  const onText = (text: string) => {
    buffer?.append(text);
    publish();
  };

  for (let attempt = 1; !signal.aborted; attempt++) {
    try {
      await stream(path, signal, { onOpen, onText });
      if (!path.includes("follow=true")) return;
    } catch (thrown) {
      error = ApiError.from(thrown);
      publish();
      if (!error.isTransient) return;
    }
    await sleep(backoff(attempt), signal);
  }
}
