/** An object with the controllers above it and the objects below it. */

import type { ComponentChildren } from "preact";
import { useMemo } from "preact/hooks";
import { type StatusOf, useWorkloadStatus } from "../cluster/health";
import { useList, useObject } from "../cluster/hooks";
import type { Selection, Snapshot } from "../cluster/informer";
import { controllerOf, detailKindOf, formatSelector, isControlledBy } from "../cluster/kinds";
import { podStatus, replicaCounts, revisionOf } from "../cluster/status";
import type { KubeObject, Pod, Workload } from "../cluster/types";
import { Badge, Card, ErrorNotice, ObjectLink } from "../components/common";
import { formatCount } from "../format";
import type { Reference } from "../route";
import { referenceTo } from "./lists";

export interface Descendants {
  /** The ReplicaSets of a Deployment, or the Jobs of a CronJob. */
  controllers: Snapshot<Workload>;
  pods: Snapshot<Pod>;
  /** A selection that includes all of `pods`. */
  selection: Selection;
}

const CHILDREN_MAX = 8;

export function useDescendants(workload: Workload): Descendants {
  const { kind, metadata, spec } = workload;
  const { namespace } = metadata;
  const labelSelector = formatSelector(spec.selector);
  const controllerKind = kind === "Deployment" ? "ReplicaSet" : kind === "CronJob" ? "Job" : undefined;
  const allControllers = useList(controllerKind, { namespace, labelSelector });
  // A CronJob has no selector, but every Pod of a Job has this label.
  const selection = { namespace, labelSelector: labelSelector || "batch.kubernetes.io/job-name" };
  const allPods = useList("Pod", selection);

  const owned = useMemo(() => {
    const controllers = allControllers.items.filter((controller) => isControlledBy(controller, workload));
    const owners = new Set<string | undefined>([workload, ...controllers].map((owner) => owner.metadata.uid));
    // Without permission to read the controllers, the selector has to do.
    const isOwned = (pod: Pod) => owners.has(controllerOf(pod)?.uid) || (allControllers.error && kind === "Deployment");
    const isLoaded = allPods.isLoaded && (allControllers.isLoaded || !!allControllers.error);
    return {
      controllers: { ...allControllers, items: controllers },
      pods: { ...allPods, isLoaded, items: allPods.items.filter(isOwned) },
    };
  }, [workload, kind, allControllers, allPods]);
  return { ...owned, selection };
}

export function OwnerTree({ object, descendants }: { object: Pod | Workload; descendants?: Descendants }) {
  const parent = useController(object);
  const grandparent = useController(parent?.object);
  const objects = [...(descendants?.controllers.items ?? []), ...(descendants?.pods.items ?? [])];
  const statusOf = useWorkloadStatus(object.metadata.namespace);

  let tree = (
    <Item reference={referenceTo(object)} object={object} statusOf={statusOf} isCurrent>
      <Children owner={object} objects={objects} statusOf={statusOf} />
    </Item>
  );
  for (const ancestor of [parent, grandparent]) {
    if (ancestor)
      tree = (
        <Item {...ancestor} statusOf={statusOf}>
          {tree}
        </Item>
      );
  }

  return (
    <Card title="Owner tree">
      <ErrorNotice error={descendants?.controllers.error ?? descendants?.pods.error} what="the owned objects" />
      <ul class="tree">{tree}</ul>
    </Card>
  );
}

/** The controller's object is missing if it is a custom resource or cannot be read. */
function useController(owned: KubeObject | undefined) {
  const [owner, namespace] = [controllerOf(owned), owned?.metadata.namespace];
  const kind = detailKindOf(owner ?? {});
  const { object } = useObject(kind === "Node" ? undefined : kind, namespace, owner?.name ?? "");
  return (
    owner && { reference: { ...owner, namespace }, object: object?.metadata.uid === owner.uid ? object : undefined }
  );
}

function Children({
  owner,
  objects,
  statusOf,
}: {
  owner: KubeObject;
  objects: (Pod | Workload)[];
  statusOf: StatusOf;
}) {
  const children = objects
    .filter((object) => isControlledBy(object, owner))
    .map((object) => ({ object, revision: revisionOf(object), created: Date.parse(object.metadata.creationTimestamp) }))
    .sort((one, other) => other.revision - one.revision || other.created - one.created);

  return (
    <>
      {children.slice(0, CHILDREN_MAX).map(({ object }) => (
        <Item key={object.metadata.uid} reference={referenceTo(object)} object={object} statusOf={statusOf}>
          {!isPod(object) && <Children owner={object} objects={objects} statusOf={statusOf} />}
        </Item>
      ))}
      {children.length > CHILDREN_MAX && (
        <li>
          <div class="muted">and {formatCount(children.length - CHILDREN_MAX)} older</div>
        </li>
      )}
    </>
  );
}

interface ItemProps {
  reference: Reference;
  object: Pod | Workload | undefined;
  statusOf: StatusOf;
  isCurrent?: boolean;
  children: ComponentChildren;
}

function Item({ reference, object, statusOf, isCurrent, children }: ItemProps) {
  return (
    <li>
      <div>
        <span class="muted">{reference.kind}</span>
        {isCurrent ? <b>{reference.name}</b> : <ObjectLink to={reference} />}
        {object && <Badge {...(isPod(object) ? podStatus(object) : statusOf(object))} />}
        {object && !isPod(object) && <span class="muted">{replicaCounts(object)?.join("/")}</span>}
      </div>
      <ul>{children}</ul>
    </li>
  );
}

function isPod(object: KubeObject): object is Pod {
  return object.kind === "Pod";
}
