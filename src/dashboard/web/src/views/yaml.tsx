import { dump } from "js-yaml";
import { useMemo, useState } from "preact/hooks";
import type { KubeObject } from "../cluster/types";

/** Captures the indentation and the key of a mapping entry. */
const KEY = /^([ -]*)([\w./-]+)(?=:(?: |$))/m;

export function Yaml({ object }: { object: KubeObject }) {
  const text = useMemo(() => dump(object, { lineWidth: -1, noRefs: true, seqNoIndent: true }), [object]);
  const [copied, setCopied] = useState<string>();
  // `split` includes the captures, so every third part is a key.
  const parts = text.split(KEY).map((part, index) => (index % 3 === 2 ? <var key={index}>{part}</var> : part));

  return (
    <div class="panel">
      <div class="toolbar">
        <button type="button" onClick={() => navigator.clipboard.writeText(text).then(() => setCopied(text))}>
          {copied === text ? "Copied" : "Copy"}
        </button>
        <span class="muted">Without managedFields</span>
      </div>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: a scrollable region must be reachable by keyboard. */}
      <section class="code" aria-label="YAML" tabIndex={0}>
        <pre>{parts}</pre>
      </section>
    </div>
  );
}
