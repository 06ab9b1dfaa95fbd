/** The URLs of a workload, as `coracle status` prints them, and the addresses of its Services. */

import { requestWorkload } from "../cluster/api";
import { useList, usePoll } from "../cluster/hooks";
import { templateOf } from "../cluster/status";
import type { Service, Workload } from "../cluster/types";
import { Card, ErrorNotice, Fields } from "../components/common";

/** The URL of a node port also depends on the nodes, which are not watched here. */
const INTERVAL_MS = 30_000;

export function Network({ workload }: { workload: Workload }) {
  const { namespace } = workload.metadata;
  const services = useList("Service", { namespace });
  const ingresses = useList("Ingress", { namespace });
  const selecting = services.items.filter((service) => selects(service, templateOf(workload)?.metadata?.labels));
  const addresses = selecting.flatMap(
    ({ metadata, spec }) => spec.ports?.map(({ port }) => `${metadata.name}.${namespace}:${port}`) ?? [],
  );

  // Every URL leads through a Service. A new key loads the URLs at once.
  const versions = [...selecting, ...ingresses.items].map(({ metadata }) => metadata.resourceVersion);
  const key = selecting.length > 0 ? versions.join() : undefined;
  const summary = usePoll(key, INTERVAL_MS, (signal) => requestWorkload("urls", workload, { signal }));
  const urls = summary.value?.urls ?? [];

  const error = services.error ?? ingresses.error ?? summary.error;
  if (selecting.length === 0 && !error) return null;
  return (
    <Card title="Network">
      <ErrorNotice error={error} what="Services and Ingresses" />
      <Fields fields={{ URL: urls.length > 0 && links(urls), "In the cluster": addresses.join(", ") }} />
    </Card>
  );
}

function selects({ spec }: Service, labels: Record<string, string> = {}): boolean {
  const selector = Object.entries(spec.selector ?? {});
  return selector.length > 0 && selector.every(([key, value]) => labels[key] === value);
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
