/** The locations of a workload's data, as `coracle status` prints them, and the sizes of its databases and stores. */

import { requestWorkload } from "../cluster/api";
import { usePoll } from "../cluster/hooks";
import type { Workload } from "../cluster/types";
import { Card, ErrorNotice, SmallTable } from "../components/common";
import { formatBytes, formatCount } from "../format";

const INTERVAL_MS = 10_000;

type Row = [name: string, size: string];

export function Data({ workload }: { workload: Workload }) {
  const { uid, generation } = workload.metadata;
  const { value, error } = usePoll(`${uid}/${generation}`, INTERVAL_MS, (signal) =>
    requestWorkload("data", workload, { signal }),
  );
  if (error || !value) return <ErrorNotice error={error} what="the locations of data" />;

  const rows = [
    ...value.databases.map(({ name, size }): Row => [`Database ${name}`, formatBytes(size)]),
    ...value.stores.map(({ name, keys, hasMore }): Row => {
      const title = `Key-value store ${name}${name.includes("/") ? "" : ", shared by the namespace"}`;
      return [title, `${hasMore ? "More than " : ""}${formatCount(keys)} ${keys === 1 ? "key" : "keys"}`];
    }),
  ];
  if (value.locations.length === 0 && rows.length === 0) return null;
  return (
    <Card title="Data">
      <ul>
        {value.locations.map((location) => (
          <li key={location}>{location}</li>
        ))}
      </ul>
      {value.error && <p class="notice pending">Failed to read the sizes: {value.error}</p>}
      {rows.length > 0 && <SmallTable head={["Name", "Size"]} rows={rows} />}
    </Card>
  );
}
