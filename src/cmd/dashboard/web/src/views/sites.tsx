/** A hub's fleet: the rollout and the spread of each channel, and each site, with the failing ones first. */

import { useMemo } from "preact/hooks";
import { request, session } from "../cluster/api";
import { type Polled, useLive, usePoll } from "../cluster/hooks";
import type { Tone } from "../cluster/status";
import type { Metadata } from "../cluster/types";
import { Age, Badge, Card } from "../components/common";
import { type Column, DataTable } from "../components/table";
import { formatCount } from "../format";

interface Channel {
  channel: string;
  digest: string | null;
  phase: string;
  message: string;
  wave: number;
  waves: number;
  counts: [state: string, count: number][];
}

/** A site's state in one of its channels. */
interface Site {
  name: string;
  channel: string;
  state: string;
  message: string;
  connected: boolean;
  lastSeen: string | null;
  labels: string;
}

type Row = Site & { metadata: Pick<Metadata, "uid" | "name"> };

const HUB_INTERVAL_MS = 30_000;
const DIGEST_LENGTH = "sha256:".length + 12;

/** In the order of the table. */
const STATES: Record<string, Tone> = {
  Failed: "bad",
  Degraded: "bad",
  Offline: "bad",
  Pending: "pending",
  Downloading: "pending",
  Applying: "pending",
  Waiting: "neutral",
  Held: "neutral",
  Empty: "neutral",
  Current: "good",
};
const STATE_ORDER = Object.keys(STATES);
const PHASES: Record<string, Tone> = { Halted: "bad", Failed: "bad", Complete: "good" };

const COLUMNS: Column<Row>[] = [
  { title: "Name", width: "11rem", value: ({ name }) => name },
  {
    title: "State",
    width: "8rem",
    value: ({ state }) => state,
    order: ({ state }) => STATE_ORDER.indexOf(state),
    render: ({ state }) => <Badge text={state} tone={STATES[state] ?? "neutral"} />,
  },
  { title: "Channel", width: "9rem", value: ({ channel }) => channel },
  { title: "Reason", isLong: true, value: ({ message }) => message },
  { title: "Labels", width: "10rem", value: ({ labels }) => labels },
  {
    title: "Seen",
    width: "5rem",
    value: ({ connected, lastSeen }) => (connected ? -Infinity : lastSeen ? -Date.parse(lastSeen) : 0),
    render: ({ connected, lastSeen }) => (connected ? "now" : lastSeen ? <Age timestamp={lastSeen} /> : "never"),
  },
];

/** Has a value if the cluster is a hub whose fleet the user may read. Other clusters respond with 404. */
export function useHub(): Polled<unknown> {
  const read = (resource: string, signal: AbortSignal) =>
    request(`/apis/fleet.coracle.dev/v1/${resource}?limit=1`, { signal });
  return usePoll("hub", HUB_INTERVAL_MS, (signal) => read("sites", signal).then(() => read("rollouts", signal)));
}

export function Fleet() {
  const fleet = useLive<{ channels: Channel[]; sites: Site[] }>("/sites");
  const snapshot = useMemo(() => {
    const toRow = (site: Site): Row => ({
      ...site,
      metadata: { name: site.name, uid: `${site.name} ${site.channel}` },
    });
    return { items: fleet?.sites.map(toRow) ?? [], isLoaded: !!fleet };
  }, [fleet]);

  return (
    <>
      <div class="columns">
        {fleet?.channels.map((channel) => (
          <ChannelCard key={channel.channel} {...channel} />
        ))}
      </div>
      <DataTable
        what="sites"
        stateKey="sites"
        snapshot={snapshot}
        columns={COLUMNS}
        initialSort="State"
        href={() => undefined}
      />
    </>
  );
}

function ChannelCard({ channel, digest, phase, message, wave, waves, counts }: Channel) {
  const total = counts.reduce((sum, [, count]) => sum + count, 0);
  const current = counts.find(([state]) => state === "Current")?.[1] ?? 0;
  const command = (verb: string) => `coracle channel ${verb} ${channel}${session.flags.coracle}`;
  const rollout = phase === "Complete" || waves < 2 ? phase : `${phase}, wave ${wave} of ${waves}`;

  return (
    <Card title={`Channel ${channel}`} aside={digest && <Badge text={rollout} tone={PHASES[phase] ?? "pending"} />}>
      <div class="stack">
        {digest && (
          <p>
            <meter value={current} max={total} aria-label="Current sites" />{" "}
            <code>{digest.slice(0, DIGEST_LENGTH)}</code> works at {formatCount(current)} of {formatCount(total)} sites
          </p>
        )}
        <p class="actions">
          {counts.map(([state, count]) => (
            <Badge key={state} text={`${formatCount(count)} ${state}`} tone={STATES[state] ?? "neutral"} />
          ))}
        </p>
        {message && <p class={`notice ${PHASES[phase] ?? "pending"}`}>{message}</p>}
        {phase === "Halted" && (
          <>
            <code class="command">{command("rollback")}</code>
            <code class="command">{command("resume")}</code>
          </>
        )}
      </div>
    </Card>
  );
}
