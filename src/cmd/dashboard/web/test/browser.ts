/** Drives every view and action in Chromium, against a real cluster. */

import assert from "node:assert/strict";
import { createServer } from "node:http";
import { after, afterEach, before, describe, it } from "node:test";
import type { Browser, Locator, Page } from "playwright-core";
import * as fixture from "./fixture";

const { apply, eventually, HTTP_IMAGE, kubectl, screenshot, shows, workload } = fixture;

const MARKUP = `<img id="injected" src="x" onerror="document.title='injected'"><script>alert(1)</script>`;
const PENDING_PODS = 150;

function pod(name: string, container: object, metadata: object = {}) {
  const spec = { restartPolicy: "Never", containers: [{ name: "app", image: HTTP_IMAGE, ...container }] };
  return { apiVersion: "v1", kind: "Pod", metadata: { name, ...metadata }, spec };
}

function createObjects() {
  const printer = (text: string) => ({ name: "app", image: "coracle.local/probe:v1", args: ["args", text] });
  const jobTemplate = { spec: { template: { spec: { restartPolicy: "Never", containers: [printer("done")] } } } };
  const rbac = (kind: string, fields: object) => ({
    apiVersion: "rbac.authorization.k8s.io/v1",
    kind,
    metadata: { name: "reader" },
    ...fields,
  });

  return apply(
    workload("Deployment", "web", { replicas: 2 }),
    workload("StatefulSet", "db", { serviceName: "db" }),
    workload("DaemonSet", "agent", {}),
    {
      apiVersion: "batch/v1",
      kind: "CronJob",
      metadata: { name: "report" },
      spec: { schedule: "@yearly", suspend: true, jobTemplate },
    },
    pod("solo", {}),
    pod("markup", printer(`\x1b[31m${MARKUP}`), { annotations: { note: MARKUP } }),
    { apiVersion: "v1", kind: "ServiceAccount", metadata: { name: "reader" } },
    rbac("Role", {
      rules: [{ apiGroups: ["", "apps"], resources: ["pods", "deployments"], verbs: ["get", "list", "watch"] }],
    }),
    rbac("RoleBinding", {
      roleRef: { kind: "Role", name: "reader" },
      subjects: [{ kind: "ServiceAccount", name: "reader" }],
    }),
  );
}

function hasField(object: string, path: string, expected: string): Promise<void> {
  return eventually(async () => assert.equal(await kubectl(`get ${object} -o jsonpath={${path}}`), expected));
}

async function cliStatus(app: string): Promise<{ urls: string[]; revisionFailing: boolean }> {
  return JSON.parse(await fixture.coracle(`status ${app} --output json`));
}

describe("dashboard", () => {
  const errors: string[] = [];
  let browser: Browser;
  let dashboard: fixture.Dashboard;
  let page: Page;

  const visit = (route: string, tab = page) => tab.goto(`${new URL(tab.url()).origin}/#/${route}`);
  const region = (name: string, tab = page) => tab.getByRole("region", { name, exact: true });
  const button = (name: string, scope: Page | Locator = page) => scope.getByRole("button", { name, exact: true });
  const confirm = async (name: string) => {
    await button(name, page.getByRole("dialog")).click();
    await page.getByRole("dialog").waitFor({ state: "detached" });
  };

  before(async () => {
    [browser, dashboard] = await Promise.all([
      fixture.launchBrowser(),
      fixture.startDashboard(fixture.ADMIN_KUBECONFIG),
      createObjects(),
    ]);
    page = await fixture.openPage(browser, dashboard.url, errors);
  });
  afterEach(() => assert.deepEqual(errors.splice(0), []));
  after(async () => {
    dashboard?.stop();
    await browser?.close();
  });

  it("shows counts, usage and Raft members, and hides the token", async () => {
    await shows(
      page.getByRole("main"),
      /Nodes\s+1\s+1 Ready\s+Workloads\s+4\s+3 Ready\s+1 Suspended\s+Pods\s+6\s+5 Running/,
    );
    await shows(region("Raft members"), /127\.0\.0\.1:\d+\s+Leader/);
    await shows(region("Memory"), /working set [\d.,]+ .iB/);
    assert.doesNotMatch(page.url(), /token/);
    await shows(page.getByRole("complementary"), /Cluster: context .*admin\.kubeconfig/);
    assert.match(await page.title(), /admin\.kubeconfig/);
    await screenshot(page, "overview");
  });

  it("shows a workload's URLs as the CLI does, its volumes and the logs of all replicas, with whole names on narrow screens", async () => {
    const name = "temperature-collector";
    const volumeMounts = [{ name: "scratch", mountPath: "/scratch" }];
    const initContainers = [{ name: "init", image: "coracle.local/probe:v1", args: ["args", "prepared"] }];
    const containers = [{ name: "app", image: HTTP_IMAGE, volumeMounts }];
    const volumes = [{ name: "scratch", emptyDir: {} }];
    await apply(workload("Deployment", name, { replicas: 2 }, { initContainers, containers, volumes }));
    await kubectl(`expose deployment ${name} --port=80 --target-port=8080 --type=NodePort`);
    await kubectl(`create ingress ${name} --class=other --rule=shop.test/*=${name}:80`);
    const nodePort = await kubectl(`get service ${name} -o jsonpath={.spec.ports[0].nodePort}`);

    await visit("workloads");
    await page.getByRole("link", { name, exact: true }).click();
    await shows(
      region("Network"),
      new RegExp(`URL\\s+http://[\\d.]+:${nodePort}\\s+In the cluster\\s+${name}.default:80`),
    );
    const ports = [80, 8443].map((port) => ({ port, protocol: "TCP" }));
    const status = { loadBalancer: { ingress: [{ ip: "192.0.2.1", ports }] } };
    await kubectl(`patch ingress ${name} --subresource=status --type=merge -p ${JSON.stringify({ status })}`);
    await shows(region("Network"), "https://shop.test:8443");
    assert.deepEqual(await region("Network").getByRole("link").allInnerTexts(), (await cliStatus(name)).urls);
    await screenshot(page, "network");
    await shows(region("Volumes"), /scratch\s+\/scratch\s+emptyDir/);
    await page.getByRole("link", { name: "Logs" }).click();
    await page.getByLabel("Container", { exact: true }).selectOption("init");
    await shows(region("Log"), /(\[\S+\]) .*prepared[\s\S]*\n(?!\1)\[\S+\] .*prepared/);

    const size = page.viewportSize();
    await visit("pods");
    for (const width of [1280, 375]) {
      await page.setViewportSize({ width, height: 800 });
      const cell = page.getByRole("cell", { name }).first().locator("div");
      assert.ok(await cell.evaluate((text) => text.scrollHeight <= text.clientHeight), `truncated at ${width} px`);
    }
    if (size) await page.setViewportSize(size);
    await kubectl(`delete deployment,service,ingress ${name} --cascade=foreground`);
    await visit("");
  });

  it("opens a node with the keyboard", async () => {
    await page.keyboard.press("2");
    await shows(region("List of nodes"), /Ready\s+127\..* of .*iB/s);
    await screenshot(page, "nodes");
    assert.equal(await page.getByRole("link", { name: "Sites" }).count(), 0);
    for (const key of ["/", "Escape", "3"]) await page.keyboard.press(key);
    await region("List of workloads").waitFor();
    await page.keyboard.press("2");
    await shows(region("List of nodes"), "Ready");
    for (const key of ["/", "ArrowDown", "Enter"]) await page.keyboard.press(key);

    await shows(region("Conditions"), "KubeletReady");
    await page.getByRole("navigation", { name: "Tabs" }).getByText("Pods").click();
    await shows(region("List of Pods"), "db-0");
  });

  it("shows owner trees from either end", async () => {
    await kubectl("create job report-1 --from=cronjob/report");
    await visit("workloads");
    await shows(
      region("List of workloads"),
      /agent.*DaemonSet.*db.*StatefulSet.*report.*CronJob.*web.*Deployment.*2\/2/s,
    );
    await screenshot(page, "workloads");
    await page.getByRole("link", { name: "report", exact: true }).click();
    await shows(region("Owner tree"), /CronJob\s+report.*Job\s+report-1\s+Complete.*Pod\s+report-1-\w+\s+Completed/s);

    await visit("deployments/default/web");
    await region("Owner tree")
      .getByRole("link", { name: /^web-\w+-\w+$/ })
      .first()
      .click();
    await shows(page.getByRole("main"), "Pod in default");
    await shows(region("Owner tree"), /Deployment\s+web\s+Ready.*ReplicaSet\s+web-\w+.*Pod\s+web-/s);
  });

  it("counts a workload's dead letters until they are purged", async () => {
    // Only the keys are counted.
    for (const key of ["web/app/01-600", "web/app/02-600", "web-2/app/03-600"]) {
      await fixture.coracle(`kv --store dead-letters/messages set ${key} unread`);
    }
    await visit("deployments/default/web");
    const notice = page.getByRole("status").filter({ hasText: "coracle dead-letters list web -n default" });
    await shows(notice, "2 dead letters");

    await fixture.coracle("dead-letters purge web --yes");
    await notice.waitFor({ state: "detached" });
  });

  it("keeps the status of workloads on a phone's screen", async () => {
    const size = page.viewportSize();
    await page.setViewportSize({ width: 390, height: 800 });
    await visit("workloads");
    const badge = await region("List of workloads").getByText("Suspended").boundingBox();
    assert.ok(badge && badge.x + badge.width <= 390, JSON.stringify(badge));
    if (size) await page.setViewportSize(size);
  });

  it("shows an app's own databases and stores", async () => {
    const notes = workload("Deployment", "notes", { replicas: 0 });
    const annotations = { "coracle.dev/sqlite": "cluster", "coracle.dev/key-value": "cluster:notes" };
    Object.assign(notes.spec.template.metadata, { annotations });
    await apply(notes);
    for (const app of ["notes", "notes-2"]) await fixture.coracle(`sql ${app} CREATE/**/TABLE/**/t(a)`);
    for (const key of ["a", "b"]) await fixture.coracle(`kv --store notes/default set ${key} 1`);

    await visit("deployments/default/notes");
    await shows(region("Data"), /Database notes\/default\s+[\d.]+ KiB\s+Key-value store notes\/default\s+2 keys/);
    await kubectl("delete deployment notes");
  });

  it("plots a Wasm Pod's requests, latency, traps and instances, and follows its log", async () => {
    const address = `http://${await kubectl("get pod solo -o jsonpath={.status.podIP}")}:8080`;
    const get = (path: string) => fetch(address + path).then((response) => response.text());
    await visit("pods/default/solo");
    await shows(region("Imports"), "wasi:http/types");
    await shows(region("Memory"), /working set \d/);

    await Promise.all([get("/trap"), get("/trap"), get("/status/500")]);
    const upload = new AbortController();
    const body = new ReadableStream({ start: (controller) => controller.enqueue(new Uint8Array(1)) });
    const options = { method: "POST", body, duplex: "half", signal: upload.signal };
    const uploading = fetch(`${address}/echo`, options).catch(() => {});
    await eventually(async () => {
      await get("/sleep/30");
      assert.match(await region("Requests/s").innerText(), /all [\d.]*[1-9]/);
      assert.match(await region("Latency").innerText(), /p99 [\d.]+ m?s/);
      assert.match(await region("Instances").innerText(), /live [1-9]/);
    });
    await shows(region("Since container start"), /Traps\s+2\s+5xx responses\s+1\b/);
    await shows(page.getByRole("main"), /Requests failed in solo.*traps: 2, 5xx responses: 1; last error: wasm trap/);
    await screenshot(page, "pod");
    upload.abort();
    await uploading;

    await page.getByRole("link", { name: "Logs" }).click();
    await shows(region("Log"), "wasm backtrace");
    await get("/log/a-later-line");
    await shows(region("Log"), "a-later-line");
    await screenshot(page, "logs");
    await page.getByRole("searchbox").fill("A-LATER");
    await shows(region("Log"), /^a-later-line\s*$/);
  });

  it("shows markup in objects, logs, events and routes as text", async () => {
    const uid = await kubectl("get pod markup -o jsonpath={.metadata.uid}");
    const involvedObject = { kind: "Pod", namespace: "default", name: "markup", uid };
    const event = { apiVersion: "v1", kind: "Event", type: "Warning", reason: "<b>Bold</b>", message: MARKUP };
    await apply({ ...event, metadata: { name: "markup" }, involvedObject }, pod("bad-image", { image: MARKUP }));

    for (const [route, name] of [
      ["pods/default/markup/logs", "Log"],
      ["pods/default/markup/yaml", "YAML"],
      ["pods/default/markup/events", "List of events"],
      ["pods/default/bad-image", "Containers"],
      ["events", "List of events"],
      [`pods/default/${MARKUP}`, "Recent warnings"],
    ] as const) {
      await visit(route);
      if (route === "events") await page.getByRole("searchbox").fill("<b>bold");
      await shows(region(name), `<img id="injected" src="x" onerror=`);
      assert.doesNotMatch(await region(name).innerText(), name === "Log" ? /\[31m/ : /managedFields/);
      assert.equal(await page.locator("#injected, body script").count(), 0);
      await screenshot(page, `markup-${name.replaceAll(" ", "-")}`);
    }

    const assignHtml = () => {
      document.createElement("div").innerHTML = "<b></b>";
    };
    await assert.rejects(page.evaluate(assignHtml), /TrustedHTML/);
    await eventually(() => assert.match(errors.splice(0).join(), /TrustedHTML/));
    await kubectl("delete pod bad-image --wait=false");
  });

  it("scales a Deployment, but not to a negative number", async () => {
    await visit("deployments/default/web");
    await button("Scale").click();
    await page.getByLabel("Replicas").fill("-1");
    await page.keyboard.press("Enter");
    assert.equal(await page.locator("input:invalid").count(), 1);

    await page.getByLabel("Replicas").fill("3");
    await confirm("Scale");
    await shows(region("Details"), "3 of 3");
    await hasField("deployment/web", ".spec.replicas", "3");
  });

  for (const [resource, name, rollBack] of [
    ["deployments", "web", "coracle rollback web -n default"],
    ["statefulsets", "db", "kubectl rollout undo statefulset/db -n default"],
    ["daemonsets", "agent", "kubectl rollout undo daemonset/agent -n default"],
  ]) {
    it(`restarts ${resource}, and shows the command that rolls them back`, async () => {
      await visit(`${resource}/default/${name}`);
      await button("Restart").click();
      await confirm("Restart");
      const annotations = await kubectl(`get ${resource}/${name} -o jsonpath={.spec.template.metadata.annotations}`);
      assert.match(annotations, /restartedAt/);

      await button("Roll back").click();
      const flags = `--kubeconfig ${fixture.ADMIN_KUBECONFIG} --context ${await kubectl("config current-context")}`;
      assert.equal(await page.getByRole("dialog").locator("code").first().innerText(), `${rollBack} ${flags}`);
      await confirm("Close");
    });
  }

  it("shows the commands that roll back a StatefulSet whose Pod cannot start", async () => {
    await kubectl("rollout status statefulset/db");
    const containers = [{ name: "app", image: "coracle.local/missing:v1", imagePullPolicy: "Never" }];
    await apply(workload("StatefulSet", "db", { serviceName: "db" }, { containers }));
    await hasField("pod/db-0", ".spec.containers[0].image", "coracle.local/missing:v1");

    await visit("statefulsets/default/db");
    await button("Roll back").click();
    for (const text of ["rollout undo", "delete pod db-0"]) {
      await fixture.paste(await page.getByRole("dialog").locator("code", { hasText: text }).innerText());
    }
    await confirm("Close");
    await kubectl("rollout status statefulset/db");
  });

  it("agrees with the CLI on whether an app is failing, and shows a rollback that ends it", async () => {
    const showsStatus = async (text: "Ready" | "Failing") => {
      await eventually(async () => assert.equal((await cliStatus("shop")).revisionFailing, text === "Failing"));
      await visit("workloads");
      await shows(page.getByRole("row", { name: /^shop / }), text);
      await visit("");
      await shows(
        page.locator(".tile", { hasText: "Workloads" }),
        text === "Failing" ? "1 Failing" : /^(?!.*Failing)/s,
      );
      await visit("deployments/default/shop");
      await shows(page.locator("header.title"), text);
      await shows(region("Owner tree"), new RegExp(`Deployment\\s+shop\\s+${text}`));
    };
    await apply(workload("Deployment", "shop", {}));
    await showsStatus("Ready");

    const ip = await kubectl("get pods -l app=shop -o jsonpath={.items[0].status.podIP}");
    await eventually(async () => {
      assert.equal((await fetch(`http://${ip}:8080/trap`)).status, 500);
      assert.ok((await cliStatus("shop")).revisionFailing);
    });
    await showsStatus("Failing");
    await kubectl("set env deployment/shop VERSION=2");
    await showsStatus("Ready");

    const containers = [{ name: "app", image: "coracle.local/missing:v1", imagePullPolicy: "Never" }];
    await apply(workload("Deployment", "shop", {}, { containers }));
    await showsStatus("Failing");

    await button("Roll back").click();
    const command = await page.getByRole("dialog").locator("code").first().innerText();
    await screenshot(page, "roll-back");
    await confirm("Close");
    await fixture.paste(command);
    await showsStatus("Ready");
    await hasField("deployment/shop", ".spec.template.spec.containers[0].env[0].value", "2");
    await kubectl("delete deployment shop --cascade=foreground");
  });

  it("scales and deletes an app as the CLI does", async () => {
    await fixture.coracle(`run ${HTTP_IMAGE} --name=blog --detach --host=blog.test`);
    await kubectl("autoscale deployment blog --min=1 --max=2");
    await visit("deployments/default/blog");
    await button("Scale").click();
    await page.getByLabel("Replicas").fill("5");
    await button("Scale", page.getByRole("dialog")).click();
    await shows(page.getByRole("dialog").getByRole("alert"), "autoscaler");
    await confirm("Cancel");
    await hasField("deployment/blog", ".spec.replicas", "1");

    await button("Delete").click();
    await confirm("Delete");
    assert.doesNotMatch(await kubectl("get deployments,services,ingresses -o name"), /blog/);
  });

  it("deletes only after confirmation", async () => {
    await visit("statefulsets/default/db");
    await button("Delete").click();
    await page.getByRole("dialog").waitFor();
    // Cancel has the focus.
    await page.keyboard.press("Enter");
    await page.getByRole("dialog").waitFor({ state: "detached" });
    await hasField("statefulset/db", ".metadata.name", "db");

    await button("Delete").click();
    await confirm("Delete");
    await eventually(async () => assert.equal(await kubectl("get statefulsets,pods -l app=db -o name"), ""));
    await visit("statefulsets/default/db");
    await shows(page.getByRole("main"), "does not exist");
  });

  it("renders only the visible rows of a long list, and sorts and filters all", async () => {
    await visit("pods");
    await page.getByLabel("Theme").selectOption("Dark");
    await apply(workload("ReplicaSet", "waiting", { replicas: PENDING_PODS }, { schedulerName: "none" }));
    await page.getByRole("searchbox").fill("waiting pending");
    await shows(page.locator("output"), `${PENDING_PODS} of`);
    assert.ok((await page.getByRole("row").count()) < PENDING_PODS / 3);
    await screenshot(page, "pods-dark");

    const last = (await kubectl("get pods -l app=waiting -o name")).split("/").at(-1) ?? "";
    await region("List of Pods").press("End");
    await shows(page.locator("tr[aria-current=true]"), last);
    await button("Name").or(button("Name ↑")).click();
    await shows(page.getByRole("row").nth(1), last);

    await page.getByLabel("Namespace").selectOption("kube-public");
    await shows(region("List of Pods"), "No Pods");
    await kubectl("delete replicaset waiting");
  });

  it("stays usable with more watches than the browser has HTTP connections", async () => {
    const tabs = await Promise.all([page.context().newPage(), page.context().newPage()]);
    for (const tab of tabs) {
      await tab.goto(dashboard.origin);
      await shows(region("Raft members", tab), "Leader");
      await shows(tab.getByRole("main"), /Workloads\s+\d/);
    }
    await Promise.all(tabs.map((tab) => tab.close()));
  });

  it("explains missing permissions, and resumes watches after an outage", async (context) => {
    const relay = new fixture.Relay();
    const restricted = await fixture.startDashboard(
      await relay.kubeconfig(await kubectl("create token reader"), "default"),
    );
    context.after(restricted.stop);
    const tab = await fixture.openPage(browser, restricted.url, errors);
    await shows(tab.getByRole("complementary"), "system:serviceaccount:default:reader");
    await shows(region("Raft members", tab), "No permission");

    await visit("workloads", tab);
    await shows(tab.getByRole("main"), /No permission to read StatefulSets, DaemonSets.*web/s);
    await visit("deployments/default/web", tab);
    await shows(tab.getByRole("main"), "No permission to read dead letters");
    await visit("pods/default/solo", tab);
    await shows(tab.getByRole("main"), /No permission to read Wasm figures.*nodes\/proxy.*Running/s);
    await tab.getByTitle("No permission to delete this Pod").waitFor();
    await screenshot(tab, "restricted");
    await visit("pods/default/solo/logs", tab);
    await shows(tab.getByRole("main"), "No permission to read the log");

    await visit("pods", tab);
    await shows(region("List of Pods", tab), "markup");
    relay.setCut(true);
    await shows(tab.getByRole("alert"), "failed to reach the API server");
    await screenshot(tab, "outage");
    const lateTab = await fixture.openPage(browser, restricted.url, errors);
    await shows(lateTab.getByRole("alert"), "failed to reach the API server");
    await kubectl("delete pod markup");
    await apply(pod("after-outage", {}));
    relay.setCut(false);
    await shows(region("List of Pods", tab), /^(?!.*markup).*after-outage/s);
    await tab.getByRole("alert").waitFor({ state: "detached" });
    await shows(lateTab.getByRole("complementary"), "system:serviceaccount:default:reader");

    await kubectl("delete serviceaccount reader");
    await shows(lateTab.getByRole("alert"), "may have expired");
    await lateTab.close();

    restricted.stop();
    await shows(tab.getByRole("alert"), "failed to reach `coracle dashboard`");
    const restarted = await fixture.startDashboard(fixture.ADMIN_KUBECONFIG, ["--port", new URL(tab.url()).port]);
    context.after(restarted.stop);
    await shows(tab.getByRole("alert"), "`coracle dashboard` was restarted; open the new URL");
    await tab.close();
  });

  it("is locked without the token, and closed to other origins even with it", async () => {
    const tab = await fixture.openPage(browser, `${dashboard.origin}/#token=wrong`, []);
    await shows(tab.getByRole("main"), "Open the full URL");
    await screenshot(tab, "locked");

    const otherSite = createServer((_, response) =>
      response.setHeader("content-type", "text/html").end("<p>other</p>"),
    );
    await tab.goto(`http://127.0.0.1:${await fixture.listen(otherSite)}/`);
    const attempt = async ([origin, token]: readonly [string, string]) => {
      const path = "/api/v1/namespaces/default/pods";
      const socket = new WebSocket(`${origin.replace("http", "ws")}/stream${path}`, [
        "coracle.stream",
        `token.${token}`,
      ]);
      const streamed = new Promise((resolve) => {
        socket.onopen = () => resolve("allowed");
        socket.onerror = () => resolve("rejected");
      });
      const deleted = fetch(`${origin}/proxy${path}/solo`, {
        method: "DELETE",
        headers: { authorization: `Bearer ${token}` },
      });
      return [await streamed, await deleted.then(() => "allowed").catch(() => "rejected")];
    };
    const target = [dashboard.origin, dashboard.url.split("=")[1] ?? ""] as const;
    assert.deepEqual(await tab.evaluate(attempt, target), ["rejected", "rejected"]);
    await hasField("pod/solo", ".metadata.deletionTimestamp", "");

    await tab.setContent(`<iframe src="${dashboard.url}"></iframe>`);
    assert.equal(await tab.frames()[1]?.locator("script[src='/main.js']").count(), 0);

    // The same requests succeed from the dashboard's own origin, to which any site may link.
    await tab.setContent(`<a href="${dashboard.url}">link</a>`);
    await tab.getByRole("link").click();
    await shows(region("Raft members", tab), "Leader");
    assert.deepEqual(await tab.evaluate(attempt, target), ["allowed", "allowed"]);
  });
});
