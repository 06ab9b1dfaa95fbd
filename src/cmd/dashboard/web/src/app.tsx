/** The frame around all views: navigation, namespace, theme and connection state. */

import type { ComponentChildren } from "preact";
import { useEffect, useErrorBoundary, useLayoutEffect, useState } from "preact/hooks";
import { outage, session } from "./cluster/api";
import { useList } from "./cluster/hooks";
import { useObservable } from "./cluster/observable";
import { ErrorNotice, OutageBanner } from "./components/common";
import { parseRoute, type Route, SECTIONS, sectionHref } from "./route";
import { Detail } from "./views/detail";
import { EventList, NodeList, PodList, WorkloadList } from "./views/lists";
import { Overview } from "./views/overview";
import { Fleet, useHub } from "./views/sites";

/** The values of CSS `color-scheme`. */
const THEMES = { "System theme": "light dark", Light: "light", Dark: "dark" };

export function App({ user, initialNamespace }: { user: string; initialNamespace: string }) {
  const route = useRoute();
  const [namespace, setNamespace] = useStored(sessionStorage, "namespace", initialNamespace);
  const [theme, setTheme] = useStored(localStorage, "theme", THEMES["System theme"]);
  const isStale = !!useObservable(outage);
  const hub = useHub();
  const { section, object } = route;

  useLayoutEffect(() => {
    document.documentElement.style.colorScheme = theme;
    document.title = `${object?.name ?? section} · ${session.cluster} · Coracle`;
  });
  useEffect(() => {
    addEventListener("keydown", handleShortcut);
    return () => removeEventListener("keydown", handleShortcut);
  }, []);

  return (
    <>
      <aside>
        <p class="brand">
          <img src="/icon.svg" alt="" /> Coracle
        </p>
        <p class="cluster muted">Cluster: {session.cluster}</p>
        <nav aria-label="Sections">
          {SECTIONS.filter((name) => name !== "Sites" || hub.value).map((name, index) => (
            <a key={name} href={sectionHref(name)} aria-current={name === section && "page"}>
              {name} <kbd title={`Shortcut: ${index + 1}`}>{index + 1}</kbd>
            </a>
          ))}
        </nav>
        <footer>
          <span title="The user of your kubeconfig">{user}</span>
          <select aria-label="Theme" value={theme} onChange={(event) => setTheme(event.currentTarget.value)}>
            {Object.entries(THEMES).map(([label, value]) => (
              <option key={value} value={value}>
                {label}
              </option>
            ))}
          </select>
          <a href="/licenses.txt">Third-party licences</a>
        </footer>
      </aside>
      <main
        key={object ? `${object.kind}/${object.namespace}/${object.name}` : section}
        class={isStale ? "stale" : undefined}
      >
        <OutageBanner />
        <ErrorBoundary>
          {object ? (
            <Detail route={object} />
          ) : (
            <>
              <header class="title">
                <h1>{section}</h1>
                {section !== "Nodes" && section !== "Sites" && (
                  <NamespacePicker value={namespace} onChange={setNamespace} />
                )}
              </header>
              {section === "Overview" && <Overview namespace={namespace} />}
              {section === "Nodes" && <NodeList />}
              {section === "Workloads" && <WorkloadList namespace={namespace} />}
              {section === "Pods" && <PodList selection={{ namespace }} stateKey="pods" />}
              {section === "Events" && <EventList selection={{ namespace }} />}
              {section === "Sites" && (hub.value ? <Fleet /> : <ErrorNotice error={hub.error} what="a hub's sites" />)}
            </>
          )}
        </ErrorBoundary>
      </main>
    </>
  );
}

/** Keeps the navigation working if a view fails on an unexpected object. */
function ErrorBoundary({ children }: { children: ComponentChildren }) {
  const [error] = useErrorBoundary((thrown) => reportError(thrown));
  return error ? <p class="notice bad">Failed to show this view: {String(error)}</p> : children;
}

/** A user who cannot list namespaces types the name instead. */
function NamespacePicker({ value, onChange }: { value: string; onChange(namespace: string): void }) {
  const { items, error } = useList("Namespace", {});
  if (error?.code === 403) {
    return (
      <label>
        Namespace{" "}
        <input
          defaultValue={value}
          placeholder="All namespaces"
          pattern="[a-z0-9\-]*"
          onChange={({ currentTarget }) => currentTarget.reportValidity() && onChange(currentTarget.value)}
        />
      </label>
    );
  }

  const names = [...new Set(["", value, ...items.map(({ metadata }) => metadata.name)])].sort();
  return (
    <select aria-label="Namespace" value={value} onChange={(event) => onChange(event.currentTarget.value)}>
      {names.map((name) => (
        <option key={name} value={name}>
          {name || "All namespaces"}
        </option>
      ))}
    </select>
  );
}

function handleShortcut(event: KeyboardEvent) {
  const isTyping = event.target instanceof Element && event.target.closest("input, select, dialog");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;

  const section = SECTIONS[Number(event.key) - 1];
  if (section) location.hash = sectionHref(section);
  if (event.key === "/") {
    event.preventDefault();
    document.querySelector<HTMLElement>("input[type=search]")?.focus();
  }
}

function useRoute(): Route {
  const [hash, setHash] = useState(location.hash);
  useLayoutEffect(() => {
    const update = () => setHash(location.hash);
    addEventListener("hashchange", update);
    return () => removeEventListener("hashchange", update);
  }, []);
  return parseRoute(hash);
}

function useStored(storage: Storage, key: string, initial: string): [string, (value: string) => void] {
  const [value, setValue] = useState(storage.getItem(key) ?? initial);
  const store = (changed: string) => {
    storage.setItem(key, changed);
    setValue(changed);
  };
  return [value, store];
}
