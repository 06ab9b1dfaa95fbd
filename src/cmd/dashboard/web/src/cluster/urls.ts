/** The URLs at which Pods are reachable from outside the cluster. */

import type { Ingress, Service } from "./types";

export function selects({ spec }: Service, labels: Record<string, string> = {}): boolean {
  const selector = Object.entries(spec.selector ?? {});
  return selector.length > 0 && selector.every(([key, value]) => labels[key] === value);
}

function origin(scheme: string, host: string, port: number): string {
  const suffix = scheme === "http" && port === 80 ? "" : `:${port}`;
  return `${scheme}://${host.includes(":") ? `[${host}]` : host}${suffix}`;
}

function schemeOf(protocol: string, name: string | undefined, port: number): string {
  if (protocol !== "TCP" || name === "tcp") return protocol.toLowerCase();
  if (name === "https" || port === 443) return "https";
  return name === "http" || port === 80 || port === 8080 ? "http" : "tcp";
}

export function serviceUrls({ spec, status }: Service, nodeIp: string | undefined): string[] {
  const balancer = status?.loadBalancer?.ingress?.[0]?.ip;
  return (spec.ports ?? []).flatMap(({ protocol, name, port, nodePort }) => {
    const [host, number] = balancer ? [balancer, port] : [nodeIp, nodePort];
    return host && number ? origin(schemeOf(protocol, name, port), host, number) : [];
  });
}

/** Returns `undefined` if no path leads to `services`, and no URL while the Ingress has no address. */
export function ingressUrls({ spec, status }: Ingress, services: string[]): string[] | undefined {
  const routes = (spec?.rules ?? []).flatMap(({ host, http }) =>
    (http?.paths ?? []).map((path) => ({ host, ...path })),
  );
  const matching = routes.filter(({ backend }) => services.includes(backend.service?.name ?? ""));
  if (matching.length === 0) return undefined;

  const { ip, hostname = ip, ports } = status?.loadBalancer?.ingress?.[0] ?? {};
  if (!hostname) return [];
  return matching.map(({ host, path = "" }) => origin("http", host ?? hostname, ports?.[0]?.port ?? 80) + path);
}
