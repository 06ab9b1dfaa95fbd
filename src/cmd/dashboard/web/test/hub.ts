/** Compares the page with the CLI, on a hub with three nodes. `tests/e2e/dashboard.rs` starts it. */

import assert from "node:assert/strict";
import { mkdtempSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, afterEach, before, describe, it } from "node:test";
import type { Browser, Page } from "playwright-core";
import * as fixture from "./fixture";
import { Sites } from "./sites";

const { apply, coracle, eventually, HTTP_IMAGE, kubectl, screenshot, setting, shows, workload } = fixture;

const SITES = 5000;
const CHANNEL = "shop:stable";
const WORKING = { image: HTTP_IMAGE };
const MISSING = { image: "coracle.local/missing:v1", imagePullPolicy: "Never" };
const exits = (code: number) => ({ image: "coracle.local/probe:v1", args: ["exit", String(code)] });

function service(kind: string, name: string, container: object, spec: object = {}, annotations = {}) {
  const object = workload(kind, name, spec, { containers: [{ name: "app", ...container }] });
  Object.assign(object.spec.template.metadata, { annotations });
  return object;
}

function job(name: string, container: object) {
  const template = { spec: { restartPolicy: "Never", containers: [{ name: "app", ...container }] } };
  return { apiVersion: "batch/v1", kind: "Job", metadata: { name }, spec: { backoffLimit: 0, template } };
}

function cronJob(name: string, container: object) {
  const spec = { schedule: "@yearly", jobTemplate: { spec: job(name, container).spec } };
  return { apiVersion: "batch/v1", kind: "CronJob", metadata: { name }, spec };
}

const CLAIMS = [
  { metadata: { name: "data" }, spec: { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Mi" } } } },
];
const ON_VOLUME = { ...WORKING, volumeMounts: [{ name: "data", mountPath: "/data" }] };
const LINUX = { image: setting("TEST_LINUX_IMAGE"), command: ["sleep", "3600"] };

/** Each workload, its state, and a part of the reason or of its Data card. */
const WORKLOADS = [
  [service("Deployment", "web", WORKING, { replicas: 3 }, { "coracle.dev/sqlite": "cluster" }), "Ready", "web/default"],
  [service("Deployment", "linux", LINUX), "Ready", ""],
  [service("Deployment", "idle", WORKING, { replicas: 0 }), "Scaled to zero", ""],
  [service("Deployment", "crashing", exits(7)), "Failing", "code 7"],
  [service("StatefulSet", "db", ON_VOLUME, { volumeClaimTemplates: CLAIMS }), "Ready", "data-db-"],
  [service("StatefulSet", "lost", MISSING), "Failing", "missing:v1"],
  [service("DaemonSet", "agent", WORKING), "Ready", ""],
  [service("DaemonSet", "broken", MISSING), "Failing", "missing:v1"],
  [job("done", exits(0)), "Complete", ""],
  [job("failed", exits(1)), "Failed", ""],
  [job("stuck", MISSING), "Failing", "missing:v1"],
  [cronJob("report", exits(0)), "Scheduled", ""],
  [cronJob("backup", exits(1)), "Failing", "backup-1"],
] as const;

/** Returns stdout also if the command fails, as `channel status` does for a failed site. */
async function output(command: string) {
  return JSON.parse(await coracle(`${command} --output json`).catch((error) => error.stdout));
}

async function publish(version: string, flags: string): Promise<string> {
  const directory = mkdtempSync(join(setting("TEST_DATA_DIR"), "version-"));
  const object = { apiVersion: "v1", kind: "ConfigMap", metadata: { name: version } };
  writeFileSync(join(directory, "object.json"), JSON.stringify(object));
  return (await coracle(`channel publish ${directory} ${CHANNEL} --no-wait ${flags}`)).trim().split("@")[1] ?? "";
}

describe("dashboard of a hub", () => {
  const errors: string[] = [];
  let browser: Browser;
  let dashboard: fixture.Dashboard;
  let page: Page;

  const visit = (route: string) => page.goto(`${dashboard.origin}/#/${route}`);
  const region = (name: string) => page.getByRole("region", { name, exact: true });

  before(async () => {
    [browser, dashboard] = await Promise.all([
      fixture.launchBrowser(),
      fixture.startDashboard(fixture.ADMIN_KUBECONFIG),
    ]);
    page = await fixture.openPage(browser, dashboard.url, errors);
  });
  afterEach(() => assert.deepEqual(errors.splice(0), []));
  after(async () => {
    dashboard?.stop();
    await browser?.close();
  });

  it("agrees with the CLI on the status and the data of every kind of workload", async () => {
    await apply(...WORKLOADS.map(([object]) => object));
    for (const name of ["report", "backup"]) await kubectl(`create job ${name}-1 --from=cronjob/${name}`);
    await coracle("sql web CREATE/**/TABLE/**/t(a)");
    await coracle("kv set key of-the-namespace");
    await shows(page.getByRole("main"), "3 Ready");

    for (const [{ kind, metadata }, state, detail] of WORKLOADS) {
      await visit(`${kind.toLowerCase()}s/default/${metadata.name}`);
      await eventually(async () => {
        const { health, data } = await output(`status ${metadata.name}`);
        assert.deepEqual([health.state, await page.locator("header.title .badge").innerText()], [state, state]);
        assert.deepEqual(await region("Data").getByRole("listitem").allInnerTexts(), data);
        const text = await page.getByRole("main").innerText();
        assert.ok(text.includes(health.reason) && text.includes(detail), `${health.reason}, ${detail}: ${text}`);
        if (metadata.name === "linux") assert.doesNotMatch(text, /Key-value store/);
      });
      await screenshot(page, `status-${metadata.name}`);
    }

    await visit(`pods/default/${await kubectl("get pods -l app=crashing -o jsonpath={.items[0].metadata.name}")}`);
    await shows(region("Containers"), "Exit code 7");
    await kubectl("delete deployment/crashing statefulset/lost daemonset/broken job/stuck");
  });

  it("shows a frozen server as stale, and recovers", async (context) => {
    const pid = Number(setting("TEST_SERVER_PID"));
    await visit("workloads");
    await shows(page.getByRole("row", { name: /^web / }), "Ready");

    process.kill(pid, "SIGSTOP");
    try {
      const frozen = performance.now();
      await shows(page.getByRole("alert"), "the API server does not respond");
      context.diagnostic(`stale after ${Math.round(performance.now() - frozen)} ms`);
      assert.doesNotMatch(await page.getByRole("row", { name: /^web / }).innerText(), /Ready/);
      await screenshot(page, "frozen");
    } finally {
      process.kill(pid, "SIGCONT");
    }

    await page.getByRole("alert").waitFor({ state: "detached" });
    await kubectl("scale deployment/web --replicas=0");
    await shows(page.getByRole("row", { name: /^web / }), /Scaled to zero.*0\/0/s);
  });

  it("agrees with the CLI on a halted rollout in a large fleet, and lists the failing sites first", async (context) => {
    const { cluster } = JSON.parse(await kubectl("config view --raw --minify -o json")).clusters[0];
    let good: string | undefined;
    const sites = new Sites(
      new URL(cluster.server),
      Buffer.from(cluster["certificate-authority-data"], "base64"),
      (_, digest) => {
        good ??= digest;
        return { state: "Current", problem: digest === good ? "" : "<b>shop</b> exited with code 7" };
      },
    );
    context.after(() => sites.disconnect());
    const names = Array.from({ length: SITES }, (_, index) => `site-${index}`);
    await sites.start(
      names,
      (await coracle(`token create --role=site --channel=${CHANNEL} --label=region=north`)).trim(),
    );

    const card = region(`Channel ${CHANNEL}`);
    const agrees = (expected: Record<string, number>) =>
      eventually(async () => {
        const { sites } = await output(`channel status ${CHANNEL}`);
        const byState = Object.entries(Object.groupBy<string, { state: string }>(sites, ({ state }) => state));
        assert.deepEqual(Object.fromEntries(byState.map(([state, group]) => [state, group?.length])), expected);
        const badges = Object.entries(expected).map(([state, count]) => `${count.toLocaleString("en")} ${state}`);
        assert.deepEqual(await card.locator(".actions .badge").allInnerTexts(), badges);
      });
    await publish("good", "--waves=100%");
    await visit("sites");
    await page.reload();
    await agrees({ Current: SITES });

    sites.disconnect(["site-42"]);
    await agrees({ Offline: 1, Current: SITES - 1 });
    await publish("bad", "--max-failed=0");
    await agrees({ Degraded: 5, Offline: 1, Waiting: SITES - 6 });
    await shows(card, /Halted, wave 1 of 3.*sites have failed.*coracle channel rollback shop:stable/s);
    await shows(page.getByRole("row").nth(1), /Degraded.*<b>shop<\/b> exited with code 7.*region=north/s);
    assert.ok((await page.getByRole("row").count()) < 100);
    await screenshot(page, "sites");

    await page.getByRole("searchbox").fill("offline");
    await shows(region("List of sites"), /site-42\s+Offline/);
    await shows(page.locator("output"), "1 of 5,000");
  });
});
