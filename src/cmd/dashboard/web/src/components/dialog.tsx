import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, session } from "../cluster/api";

interface Props {
  title: string;
  confirmLabel?: string;
  isDestructive?: boolean;
  /** Without it, the dialog has only a Close button. */
  onConfirm?: () => Promise<unknown>;
  onClose(): void;
  children: ComponentChildren;
}

/** A modal confirmation. It stays open and shows the error if the action fails. Cancel is the first button to get focus. */
export function ConfirmDialog({ title, confirmLabel, isDestructive, onConfirm, onClose, children }: Props) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [state, setState] = useState<{ isBusy?: boolean; error?: string }>({});
  useLayoutEffect(() => dialog.current?.showModal(), []);

  const submit = async () => {
    setState({ isBusy: true });
    try {
      await onConfirm?.();
      dialog.current?.close();
    } catch (error) {
      setState({ error: ApiError.from(error).message });
    }
  };

  return (
    <dialog ref={dialog} aria-label={title} onClose={onClose}>
      <form
        onSubmit={(event) => {
          event.preventDefault();
          void submit();
        }}
      >
        <h2>{title}</h2>
        <p class="muted">Cluster: {session.cluster}</p>
        {children}
        {state.error && (
          <p class="notice bad" role="alert">
            {state.error}
          </p>
        )}
        <footer>
          <button type="button" onClick={() => dialog.current?.close()}>
            {onConfirm ? "Cancel" : "Close"}
          </button>
          {onConfirm && (
            <button type="submit" class={isDestructive ? "danger" : "primary"} disabled={state.isBusy}>
              {confirmLabel}
            </button>
          )}
        </footer>
      </form>
    </dialog>
  );
}
