/** The volumes of a Pod or a Pod template. */

import type { PodSpec } from "../cluster/types";
import { Card, SmallTable } from "../components/common";

export function Volumes({ spec }: { spec: PodSpec | undefined }) {
  if (!spec?.volumes) return null;
  const mounts = spec.containers.flatMap(({ volumeMounts }) => volumeMounts ?? []);
  const rows = spec.volumes.map(({ name, ...rest }): [string, ...(string | undefined)[]] => {
    const [type, source] = Object.entries<Record<string, string>>(rest)[0] ?? [];
    const paths = mounts.filter((mount) => mount.name === name).map(({ mountPath }) => mountPath);
    return [name, paths.join(", "), type, source?.claimName ?? source?.secretName ?? source?.name ?? source?.path];
  });
  return (
    <Card title="Volumes">
      <SmallTable head={["Name", "Mounted at", "Type", "Source"]} rows={rows} />
    </Card>
  );
}
