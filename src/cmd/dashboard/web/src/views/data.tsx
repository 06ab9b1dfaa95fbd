/** The replicated databases and the key-value stores of an app. */

import { readSummary } from "../cluster/api";
import { usePoll } from "../cluster/hooks";
import type { Workload } from "../cluster/types";
import { Card, ErrorNotice, SmallTable } from "../components/common";
import { formatBytes, formatCount } from "../format";

const INTERVAL_MS = 10_000;
/** The kinds that the CLI treats as apps. */
const KINDS = ["Deployment", "Job"];

type Row = [name: string, size: string];

export function Data({ workload: { kind, metadata } }: { workload: Workload }) {
  const key = KINDS.includes(kind) ? metadata.uid : undefined;
  const { value, error } = usePoll(key, INTERVAL_MS, (signal) => readSummary("data", metadata, signal));
  if (error || !value) return <ErrorNotice error={error} what="databases and stores" />;

  const rows = [
    ...value.databases.map(({ name, size }): Row => [`Database ${name}`, formatBytes(size)]),
    ...value.stores.map(({ name, keys, hasMore }): Row => {
      const title = `Key-value store ${name}${name.includes("/") ? "" : ", shared by the namespace"}`;
      return [title, `${hasMore ? "More than " : ""}${formatCount(keys)} ${keys === 1 ? "key" : "keys"}`];
    }),
  ];
  if (rows.length === 0) return null;
  return (
    <Card title="Data">
      <SmallTable head={["Name", "Size"]} rows={rows} />
    </Card>
  );
}
