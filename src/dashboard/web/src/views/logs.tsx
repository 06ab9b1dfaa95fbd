/** The live log of one container. */

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, backoff, sleep, stream, withQuery } from "../cluster/api";
import { objectPath } from "../cluster/kinds";
import { LINES_MAX, LogBuffer } from "../cluster/log_buffer";
import { containerStatuses, podContainers } from "../cluster/status";
import type { Pod } from "../cluster/types";
import { Empty, ErrorNotice } from "../components/common";

interface Log {
  /** `undefined` until the stream has opened. */
  lines?: string[];
  error?: ApiError;
}

const RENDER_DELAY_MS = 100;

export function Logs({ pod }: { pod: Pod }) {
  const names = podContainers(pod).map(({ name }) => name);
  const annotated = pod.metadata.annotations?.["kubectl.kubernetes.io/default-container"];
  const [container, setContainer] = useState(names.find((name) => name === annotated) ?? names[0]);
  const [flags, setFlags] = useState({ Previous: false, Timestamps: false, Wrap: true });
  const [filter, setFilter] = useState("");

  const status = containerStatuses(pod).find(({ name }) => name === container);
  const hasStarted = !!status && (!status.state?.waiting || status.restartCount > 0 || !!status.lastState?.terminated);
  const path = withQuery(`${objectPath("Pod", pod)}/log`, {
    container,
    follow: !flags.Previous && !!status?.state?.running,
    previous: flags.Previous,
    timestamps: flags.Timestamps,
    tailLines: LINES_MAX,
  });
  const { lines, error } = useLog(hasStarted ? path : undefined, status?.restartCount);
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
      </div>
      <ErrorNotice error={error} what="the log" />
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: a scrollable region must be reachable by keyboard. */}
      <section class="code" aria-label="Log" tabIndex={0} ref={scroller} onScroll={onScroll}>
        {!hasStarted && <Empty>The container has not started.</Empty>}
        {matching?.length === 0 && <Empty>{filter ? "No lines match the filter." : "The log is empty."}</Empty>}
        <pre class={flags.Wrap ? "wrap" : undefined}>{matching?.join("\n")}</pre>
      </section>
    </div>
  );
}

/** Streams the log at `path`, and again for each `restartCount`. A reconnect replaces the lines with a new tail. */
function useLog(path: string | undefined, restartCount: number | undefined): Log {
  const [log, setLog] = useState<Log>({});

  useEffect(() => {
    setLog({});
    if (!path) return;
    const controller = new AbortController();
    void followLog(path, controller.signal, (changed) => controller.signal.aborted || setLog(changed));
    return () => controller.abort();
  }, [path, restartCount]);
  return log;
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
