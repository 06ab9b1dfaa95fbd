/** Takes the token from the URL, and starts the page. */

import { render } from "preact";
import { App } from "./app";
import { ApiError, openSession, sendHeartbeats, sleep } from "./cluster/api";
import { currentUser, isAllowed } from "./cluster/operations";
import { OutageBanner } from "./components/common";
import "./style.css";

const TOKEN_PREFIX = "#token=";
const REQUEST_TIMEOUT_MS = 10_000;
const RETRY_MS = 1000;

/** Retries until the API server responds, so that a tab that is opened during an outage still gets its user's view. */
async function load<T>(send: (signal: AbortSignal) => Promise<T>, fallback: T): Promise<T> {
  for (;;) {
    try {
      return await send(AbortSignal.timeout(REQUEST_TIMEOUT_MS));
    } catch (thrown) {
      const { isTransient, code } = ApiError.from(thrown);
      if (!isTransient && code !== 401) return fallback;
      await sleep(RETRY_MS);
    }
  }
}

async function start() {
  let token = localStorage.getItem("token") ?? "";
  if (location.hash.startsWith(TOKEN_PREFIX)) {
    token = location.hash.slice(TOKEN_PREFIX.length);
    history.replaceState(null, "", "/");
  }
  const session = await openSession(token);
  // This storage belongs to the origin, including the port, and lets links open in new tabs.
  localStorage.setItem("token", token);

  void sendHeartbeats();
  render(
    <main class="locked">
      <OutageBanner />
    </main>,
    document.body,
  );

  const [user, canListAllPods] = await Promise.all([
    load(currentUser, ""),
    load((signal) => isAllowed({ verb: "list", kind: "Pod" }, signal), false),
  ]);
  render(<App user={user} initialNamespace={canListAllPods ? "" : session.namespace} />, document.body);
}

// Pasting the URL of a new run into an open tab changes only the fragment.
addEventListener("hashchange", () => location.hash.startsWith(TOKEN_PREFIX) && location.reload());

start().catch((error) => {
  const page = (
    <main class="locked">
      <h1>Coracle</h1>
      <p>
        Open the full URL that <code>coracle dashboard</code> printed. It changes with every run.
      </p>
      <p class="notice bad">{ApiError.from(error).message}</p>
    </main>
  );
  render(page, document.body);
});
