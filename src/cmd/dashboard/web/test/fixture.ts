/** The cluster, the `coracle dashboard` processes and the browser that the tests share. */

import assert from "node:assert/strict";
import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { type AddressInfo, connect, createServer, type Server, type Socket } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";
import { type Browser, chromium, type Locator, type Page } from "playwright-core";

/** Only a hang should reach this. */
const TIMEOUT_MS = 60_000;

export function setting(name: string): string {
  return process.env[name] ?? assert.fail(`${name} is not set; run \`cargo test --test e2e dashboard\``);
}

export const ADMIN_KUBECONFIG = join(setting("TEST_DATA_DIR"), "admin.kubeconfig");

export const HTTP_IMAGE = "coracle.local/probe-http:v1";

export function workload(kind: string, name: string, spec: object, podSpec: object = {}) {
  const labels = { app: name };
  const containers = [{ name: "app", image: HTTP_IMAGE, env: [{ name: "VERSION", value: "1" }] }];
  const template = { metadata: { labels }, spec: { containers, ...podSpec } };
  return {
    apiVersion: "apps/v1",
    kind,
    metadata: { name },
    spec: { selector: { matchLabels: labels }, template, ...spec },
  };
}

/** Runs kubectl as the administrator. `input` is sent as JSON. */
export async function kubectl(command: string, input?: unknown): Promise<string> {
  const words = ["--kubeconfig", ADMIN_KUBECONFIG, ...command.split(" ")];
  const running = promisify(execFile)(setting("TEST_KUBECTL"), words, {
    env: { ...process.env, HOME: setting("TEST_DATA_DIR") },
    timeout: TIMEOUT_MS,
  });
  running.child.stdin?.end(JSON.stringify(input));
  return (await running).stdout.trim();
}

/** Runs a subcommand of `coracle` as the administrator. */
export async function coracle(command: string): Promise<string> {
  const words = [...command.split(" "), "--kubeconfig", ADMIN_KUBECONFIG];
  return (await promisify(execFile)(setting("TEST_BINARY"), words, { timeout: TIMEOUT_MS, maxBuffer: Infinity }))
    .stdout;
}

/** Runs a command line of the page in a shell whose environment selects another cluster. */
export async function paste(line: string) {
  const programs = 'coracle() { "$TEST_BINARY" "$@"; }; kubectl() { "$TEST_KUBECTL" "$@"; }';
  const env = { ...process.env, HOME: setting("TEST_DATA_DIR"), KUBECONFIG: "/nonexistent" };
  await promisify(execFile)("sh", ["-c", `${programs}; ${line}`], { env, timeout: TIMEOUT_MS });
}

export function apply(...items: object[]): Promise<string> {
  return kubectl("apply --validate=false -f -", { apiVersion: "v1", kind: "List", items });
}

/** Retries `check` until it no longer throws. */
export async function eventually<T>(check: () => T | Promise<T>): Promise<T> {
  const deadline = performance.now() + TIMEOUT_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (performance.now() > deadline) throw error;
      await setTimeout(50);
    }
  }
}

export function shows(locator: Locator, expected: RegExp | string): Promise<void> {
  return eventually(async () => {
    const text = await locator.innerText();
    assert.ok(
      typeof expected === "string" ? text.includes(expected) : expected.test(text),
      `no ${expected} in ${text}`,
    );
  });
}

export async function listen(server: Server): Promise<number> {
  await once(server.listen(0, "127.0.0.1"), "listening");
  server.unref();
  return (server.address() as AddressInfo).port;
}

/** A TCP relay to the API server that a test can cut. */
export class Relay {
  private readonly sockets = new Set<Socket>();
  private isCut = false;

  /** Writes a kubeconfig that connects through the relay with `token`, and returns its path. */
  async kubeconfig(token: string, namespace: string): Promise<string> {
    const { cluster } = JSON.parse(await kubectl("config view --raw --minify -o json")).clusters[0];
    const server = createServer((client) => {
      if (this.isCut) return void client.destroy();
      const upstream = connect(Number(new URL(cluster.server).port), "127.0.0.1");
      for (const socket of [client, upstream]) this.sockets.add(socket.on("error", () => {}).unref());
      client.pipe(upstream).pipe(client);
    });

    const relayed = { ...cluster, server: `https://127.0.0.1:${await listen(server)}`, extensions: undefined };
    const path = join(setting("TEST_DATA_DIR"), "relay.kubeconfig");
    const config = {
      clusters: [{ name: "relay", cluster: relayed }],
      users: [{ name: "relay", user: { token } }],
      contexts: [{ name: "relay", context: { cluster: "relay", user: "relay", namespace } }],
      "current-context": "relay",
    };
    writeFileSync(path, JSON.stringify(config));
    return path;
  }

  setCut(isCut: boolean) {
    this.isCut = isCut;
    if (isCut) for (const socket of this.sockets) socket.destroy();
  }
}

export interface Dashboard {
  url: string;
  origin: string;
  stop(): void;
}

export async function startDashboard(kubeconfig: string, flags: string[] = []): Promise<Dashboard> {
  const child = spawn(setting("TEST_BINARY"), ["dashboard", "--no-browser", "--kubeconfig", kubeconfig, ...flags], {
    stdio: ["ignore", "pipe", "inherit"],
  });
  const stop = () => void child.kill();
  process.on("exit", stop);

  for await (const url of createInterface(child.stdout)) return { url, origin: new URL(url).origin, stop };
  assert.fail("`coracle dashboard` exited without printing a URL");
}

export function launchBrowser(): Promise<Browser> {
  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  const args = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"];
  return chromium.launch({ executablePath, args, timeout: TIMEOUT_MS });
}

/** Opens `url` in a new profile. Uncaught exceptions and violations of the CSP are added to `errors`. */
export async function openPage(browser: Browser, url: string, errors: string[]): Promise<Page> {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 } });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  page.on("pageerror", (error) => errors.push(error.stack ?? error.message));
  page.on(
    "console",
    (message) => /Content Security Policy|Trusted/.test(message.text()) && errors.push(message.text()),
  );
  await page.goto(url);
  return page;
}

export async function screenshot(page: Page, name: string) {
  const directory = process.env.SCREENSHOTS;
  if (directory) await page.screenshot({ path: join(directory, `${name}.png`) });
}
