/** The buttons and dialogs that scale, restart and delete, and the commands that roll back. */

import type { ComponentType } from "preact";
import { useState } from "preact/hooks";
import { commandLine, requestWorkload } from "../cluster/api";
import { useList, usePoll } from "../cluster/hooks";
import { controllerOf, type DetailKind, formatSelector, isControlledBy, type WorkloadKind } from "../cluster/kinds";
import { isAllowed, isApp, remove, restart, scale } from "../cluster/operations";
import { isPodReady } from "../cluster/status";
import type { KubeObject, Workload } from "../cluster/types";
import { ConfirmDialog } from "../components/dialog";
import { sectionHref, sectionOf } from "../route";

interface DialogProps<K = WorkloadKind, T = Workload> {
  kind: K;
  object: T;
  onClose(): void;
}

interface ActionProps<K, T> {
  label: string;
  kind: K;
  object: T;
  verb: "patch" | "delete";
  subresource?: string;
  /** A reason other than RBAC for which the action is unavailable. */
  obstacle?: string;
  Dialog: ComponentType<DialogProps<K, T>>;
}

const ACCESS_INTERVAL_MS = 60_000;

export function WorkloadActions({ kind, object }: { kind: WorkloadKind; object: Workload }) {
  const target = { kind, object, verb: "patch" } as const;
  const hasRollouts = kind === "Deployment" || kind === "StatefulSet" || kind === "DaemonSet";
  const isScalable =
    kind === "Deployment" || kind === "StatefulSet" || (kind === "ReplicaSet" && !controllerOf(object));
  const resume = commandLine("kubectl", `rollout resume deployment/${object.metadata.name}`, object);
  const obstacle = object.spec.paused ? `The rollout is paused; first run: ${resume}` : undefined;
  return (
    <>
      {isScalable && <Action {...target} label="Scale" subresource="scale" Dialog={ScaleDialog} />}
      {hasRollouts && <Action {...target} label="Restart" obstacle={obstacle} Dialog={RestartDialog} />}
      {hasRollouts && <Action {...target} label="Roll back" obstacle={obstacle} Dialog={RollBackDialog} />}
      <DeleteAction kind={kind} object={object} />
    </>
  );
}

export function DeleteAction({ kind, object }: { kind: DetailKind; object: KubeObject }) {
  return <Action label="Delete" kind={kind} object={object} verb="delete" Dialog={DeleteDialog} />;
}

function Action<K extends DetailKind, T extends KubeObject>(props: ActionProps<K, T>) {
  const { label, kind, object, verb, subresource, Dialog } = props;
  const { namespace, name, uid } = object.metadata;
  const [isOpen, setOpen] = useState(false);
  const allowed = usePoll(uid, ACCESS_INTERVAL_MS, (signal) =>
    isAllowed({ verb, kind, subresource, namespace, name }, signal),
  );
  const denial =
    allowed.value === false ? `No permission to ${label.toLowerCase()} this ${kind}` : "Checking permission…";
  const obstacle = allowed.value ? props.obstacle : denial;

  return (
    <>
      <button type="button" aria-disabled={!!obstacle} title={obstacle} onClick={() => setOpen(!obstacle)}>
        {label}
      </button>
      {isOpen && <Dialog kind={kind} object={object} onClose={() => setOpen(false)} />}
    </>
  );
}

function ScaleDialog({ kind, object, onClose }: DialogProps) {
  const [replicas, setReplicas] = useState(String(object.spec.replicas ?? 1));
  const autoscaling = usePoll(/^\d{1,9}$/.test(replicas) ? replicas : undefined, ACCESS_INTERVAL_MS, (signal) =>
    requestWorkload("autoscaling", object, { query: { replicas }, signal }),
  );
  return (
    <ConfirmDialog
      title={`Scale ${object.metadata.name}`}
      confirmLabel="Scale"
      isDestructive={replicas === "0"}
      onConfirm={() => scale(kind, object, Number(replicas))}
      onClose={onClose}
    >
      <label>
        Replicas{" "}
        <input
          type="number"
          required
          min={0}
          max={2 ** 31 - 1}
          value={replicas}
          onFocus={(event) => event.currentTarget.select()}
          onInput={(event) => setReplicas(event.currentTarget.value)}
        />
      </label>
      <p class="muted">{replicas === "0" ? "All Pods will be stopped." : `Currently ${object.spec.replicas ?? 1}.`}</p>
      {autoscaling.value?.warnings.map((warning) => (
        <p key={warning} class="notice pending">
          {warning}
        </p>
      ))}
    </ConfirmDialog>
  );
}

function RestartDialog({ kind, object, onClose }: DialogProps) {
  return (
    <ConfirmDialog
      title={`Restart ${object.metadata.name}?`}
      confirmLabel="Restart"
      onConfirm={() => restart(kind, object)}
      onClose={onClose}
    >
      <p>All Pods are replaced, following the {kind}'s update strategy.</p>
    </ConfirmDialog>
  );
}

/** The page does not patch the template, because `coracle rollback` also handles secrets, the schema and a failure. */
function RollBackDialog({ kind, object, onClose }: DialogProps) {
  const { name } = object.metadata;
  const rollout = (verb: string) => commandLine("kubectl", `rollout ${verb} ${kind.toLowerCase()}/${name}`, object);
  const isDeployment = kind === "Deployment";

  return (
    <ConfirmDialog title={`Roll back ${name}`} onClose={onClose}>
      <p>
        To return to the {isDeployment ? "last revision that has not failed" : "previous revision, even if that failed"}
        , run this on the dashboard's host:
      </p>
      <code class="command">{isDeployment ? commandLine("coracle", `rollback ${name}`, object) : rollout("undo")}</code>
      {kind === "StatefulSet" && <StuckPods set={object} />}
      <p>To list the revisions:</p>
      <code class="command">
        {isDeployment ? commandLine("coracle", `history ${name}`, object) : rollout("history")}
      </code>
    </ConfirmDialog>
  );
}

/** As in Kubernetes, a StatefulSet waits for a Pod to become ready before it replaces the Pod, also in a rollback. */
function StuckPods({ set }: { set: Workload }) {
  const selection = { namespace: set.metadata.namespace, labelSelector: formatSelector(set.spec.selector) };
  const stuck = useList("Pod", selection).items.filter((pod) => isControlledBy(pod, set) && !isPodReady(pod));
  const names = stuck.map(({ metadata }) => metadata.name).join(" ");

  return (
    <>
      <p>The rollback stays stuck on any Pod that is not ready, until you delete that Pod. Its volumes stay.</p>
      {names && <code class="command">{commandLine("kubectl", `delete pod ${names}`, set)}</code>}
    </>
  );
}

function DeleteDialog({ kind, object, onClose }: DialogProps<DetailKind, KubeObject>) {
  const { name, namespace } = object.metadata;
  const owner = controllerOf(object);
  const confirm = async () => {
    await remove(kind, object);
    location.hash = sectionHref(sectionOf(kind));
  };

  return (
    <ConfirmDialog
      title={`Delete ${kind} ${name}?`}
      confirmLabel="Delete"
      isDestructive
      onConfirm={confirm}
      onClose={onClose}
    >
      <p>
        This deletes <b>{name}</b> {kind !== "Pod" && "and its Pods "}from the namespace <b>{namespace}</b>.{" "}
        {owner ? `Its ${owner.kind} may create a replacement.` : "It cannot be undone."}
      </p>
      {isApp(object) && <p>The app's Service, Ingress and autoscaler are deleted too. Its data and secrets stay.</p>}
    </ConfirmDialog>
  );
}
