/** Takes the token from the URL, and starts the page. */

import { render } from "preact";
import { App } from "./app";
import { ApiError, openSession } from "./cluster/api";
import { currentUser, isAllowed } from "./cluster/operations";
import "./style.css";

const TOKEN_PREFIX = "#token=";

async function start() {
  let token = localStorage.getItem("token") ?? "";
  if (location.hash.startsWith(TOKEN_PREFIX)) {
    token = location.hash.slice(TOKEN_PREFIX.length);
    history.replaceState(null, "", "/");
  }
  const session = await openSession(token);
  // This storage belongs to the origin, including the port, and lets links open in new tabs.
  localStorage.setItem("token", token);

  const [user, canListAllPods] = await Promise.all([
    currentUser().catch(() => ""),
    isAllowed({ verb: "list", kind: "Pod" }).catch(() => false),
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
