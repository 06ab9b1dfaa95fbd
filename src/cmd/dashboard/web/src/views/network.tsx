/** The Services and Ingresses that lead to a workload, with their URLs. */

import type { ComponentChildren } from "preact";
import { useList } from "../cluster/hooks";
import { templateOf } from "../cluster/status";
import type { Pod, Workload } from "../cluster/types";
import { ingressUrls, selects, serviceUrls } from "../cluster/urls";
import { Card, ErrorNotice, SmallTable } from "../components/common";

export function Network({ workload, pods }: { workload: Workload; pods: Pod[] }) {
  const { namespace } = workload.metadata;
  const [services, ingresses] = [useList("Service", { namespace }), useList("Ingress", { namespace })];
  const selecting = services.items.filter((service) => selects(service, templateOf(workload)?.metadata?.labels));
  const names = selecting.map(({ metadata }) => metadata.name);
  const nodeIp = pods.find(({ status }) => status?.hostIP)?.status?.hostIP;

  const rows: [string, ...ComponentChildren[]][] = [];
  for (const ingress of ingresses.items) {
    const urls = ingressUrls(ingress, names);
    if (urls) rows.push([`Ingress ${ingress.metadata.name}`, urls.length > 0 ? links(urls) : "No address"]);
  }
  for (const service of selecting) {
    const { name } = service.metadata;
    const internal = service.spec.ports?.map(({ port }) => `${name}.${namespace}:${port}`).join(", ");
    rows.push([`Service ${name}`, links(serviceUrls(service, nodeIp)), internal]);
  }

  const error = services.error ?? ingresses.error;
  if (rows.length === 0 && !error) return null;
  return (
    <Card title="Network">
      <ErrorNotice error={error} what={services.error ? "Services" : "Ingresses"} />
      {rows.length > 0 && <SmallTable head={["Object", "URL", "In the cluster"]} rows={rows} />}
    </Card>
  );
}

function links(urls: string[]) {
  return urls.map((url) => (
    <p key={url}>
      {url.startsWith("http") ? (
        <a href={url} target="_blank" rel="noreferrer">
          {url}
        </a>
      ) : (
        url
      )}
    </p>
  ));
}
