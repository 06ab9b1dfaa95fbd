/** Routes in the URL's fragment: `#/SECTION`, or `#/RESOURCE/NAMESPACE/NAME/TAB` for an object. */

import { DETAIL_KINDS, type DetailKind, detailKindOf, resourceOf } from "./cluster/kinds";

export const SECTIONS = ["Overview", "Nodes", "Workloads", "Pods", "Events", "Sites"] as const;
export type Section = (typeof SECTIONS)[number];

export interface ObjectRoute {
  kind: DetailKind;
  namespace?: string;
  name: string;
  tab?: string;
}

export interface Route {
  section: Section;
  object?: ObjectRoute;
}

/** The namespace segment of a cluster-scoped object. */
const NO_NAMESPACE = "-";

export function parseRoute(hash: string): Route {
  // The names of these kinds need no escaping, so anything else is not a route.
  const [, resource, namespace, name, tab] = /^#\/[\w./-]*$/.test(hash) ? hash.split("/") : [];
  const kind = DETAIL_KINDS.find((candidate) => resourceOf(candidate) === resource);
  if (kind && name && namespace && !namespace.includes(".")) {
    const object = { kind, namespace: kind === "Node" ? undefined : namespace, name, tab };
    return { section: sectionOf(kind), object };
  }
  return { section: SECTIONS.find((section) => section.toLowerCase() === resource) ?? "Overview" };
}

export function sectionOf(kind: DetailKind): Section {
  return kind === "Node" ? "Nodes" : kind === "Pod" ? "Pods" : "Workloads";
}

export function sectionHref(section: Section): string {
  return `#/${section.toLowerCase()}`;
}

export function objectHref({ kind, namespace, name, tab }: ObjectRoute): string {
  const segments = [resourceOf(kind), (kind !== "Node" && namespace) || NO_NAMESPACE, name, ...(tab ? [tab] : [])];
  return `#/${segments.map(encodeURIComponent).join("/")}`;
}

export interface Reference {
  apiVersion?: string;
  kind?: string;
  namespace?: string;
  name?: string;
}

/** Returns `undefined` if the kind has no page. */
export function referenceHref(reference: Reference): string | undefined {
  const [kind, { namespace, name }] = [detailKindOf(reference), reference];
  return kind && name ? objectHref({ kind, namespace, name }) : undefined;
}
