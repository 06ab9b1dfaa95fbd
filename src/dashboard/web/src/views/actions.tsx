/** The buttons and dialogs that scale, restart, roll back and delete. */

import type { ComponentType } from "preact";
import { useState } from "preact/hooks";
import { useList, usePoll } from "../cluster/hooks";
import { controllerOf, type DetailKind, formatSelector, isControlledBy, type WorkloadKind } from "../cluster/kinds";
import { isAllowed, remove, restart, revisionOf, rollBack, scale } from "../cluster/operations";
import { imagesOf } from "../cluster/status";
import type { KubeObject, Workload } from "../cluster/types";
import { Age, Empty, ErrorNotice } from "../components/common";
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
  const obstacle = object.spec.paused ? "The rollout is paused; run `kubectl rollout resume` first" : undefined;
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
  const obstacle = allowed.value === false ? `No permission to ${label.toLowerCase()} this ${kind}` : props.obstacle;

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

function RollBackDialog({ kind, object, onClose }: DialogProps) {
  const selection = { namespace: object.metadata.namespace, labelSelector: formatSelector(object.spec.selector) };
  const history = useList(kind === "Deployment" ? "ReplicaSet" : "ControllerRevision", selection);
  const [current, ...earlier] = history.items
    .filter((source) => isControlledBy(source, object))
    .map(revisionOf)
    .sort((one, other) => other.number - one.number);
  const [chosenNumber, setChosenNumber] = useState<number>();
  const chosen = earlier.find(({ number }) => number === chosenNumber) ?? earlier[0];

  return (
    <ConfirmDialog
      title={`Roll back ${object.metadata.name}`}
      confirmLabel="Roll back"
      onConfirm={chosen && (() => rollBack(kind, object, chosen))}
      onClose={onClose}
    >
      <ErrorNotice error={history.error} what="revisions" />
      {current && (
        <p class="muted">
          The current revision is {current.number}: {imagesOf(current.template)}
        </p>
      )}
      {history.isLoaded && !chosen && <Empty>There is no earlier revision.</Empty>}
      {earlier.map(({ number, template, changeCause, source }) => (
        <label key={number} class="choice">
          <input
            type="radio"
            name="revision"
            checked={number === chosen?.number}
            onChange={() => setChosenNumber(number)}
          />
          <span>
            <b>Revision {number}</b> {imagesOf(template)}
            <br />
            <span class="muted">
              Created <Age timestamp={source.metadata.creationTimestamp} /> ago. {changeCause}
            </span>
          </span>
        </label>
      ))}
    </ConfirmDialog>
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
    </ConfirmDialog>
  );
}
