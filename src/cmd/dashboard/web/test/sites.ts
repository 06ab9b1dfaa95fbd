/** Simulated sites. Each enrolls, keeps a session with the hub, and reports each version that it gets. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { type ClientHttp2Session, type ClientHttp2Stream, connect, type OutgoingHttpHeaders } from "node:http2";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import tls from "node:tls";

const CONCURRENT_ENROLLMENTS = 16;
const RETRY_MS = 250;

/** Returns the fields of a site's report for its channel. */
export type Behaviour = (site: string, digest: string) => { state: string; message?: string; problem?: string };

export class Sites {
  private readonly sessions = new Map<string, ClientHttp2Session>();
  private readonly identity: tls.SecureContext;

  constructor(
    private readonly hub: URL,
    ca: Buffer,
    private readonly behaviour: Behaviour,
  ) {
    const request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site -keyout - -out -";
    const pem = execFileSync("openssl", request.split(" "), { stdio: "pipe" });
    this.identity = tls.createSecureContext({ ca, cert: pem, key: pem });
  }

  async start(names: string[], token: string) {
    const queue = names.values();
    const enroll = async () => {
      for (const name of queue) await this.run(name, token);
    };
    await Promise.all(Array.from({ length: CONCURRENT_ENROLLMENTS }, enroll));
  }

  disconnect(names = [...this.sessions.keys()]) {
    for (const name of names) this.sessions.get(name)?.destroy();
  }

  private async run(name: string, token: string) {
    const { hostname: host, port } = this.hub;
    const options = { host, port: Number(port), secureContext: this.identity, ALPNProtocols: ["coracle-site/1"] };
    const session = connect(this.hub, { createConnection: () => tls.connect(options) });
    this.sessions.set(name, session);

    const send = async (headers: OutgoingHttpHeaders, body?: object): Promise<ClientHttp2Stream> => {
      const stream = session.request(headers);
      if (body) stream.end(JSON.stringify(body));
      const [response] = await once(stream, "response");
      // The hub's cache may lack a Site that has just enrolled. A real site retries too.
      if (response[":status"] === 503) return setTimeout(RETRY_MS).then(() => send(headers, body));
      assert.ok(response[":status"] < 300, `${name}: ${headers[":path"]} returned ${response[":status"]}`);
      return stream;
    };
    const enrollment = { ":method": "POST", ":path": "/enroll", authorization: `Bearer ${token}` };
    (await send(enrollment, { name, mayRename: false })).resume();

    const assignments = await send({ ":path": `/session/${name}`, "coracle-site-instance": name });
    createInterface(assignments).on("line", async (line) => {
      const [[channel, digest]] = JSON.parse(line).channels;
      const status = digest ? { target: digest, applied: digest, ...this.behaviour(name, digest) } : { state: "Empty" };
      (await send({ ":method": "PUT", ":path": "/report" }, { channels: [{ channel, ...status }] })).resume();
    });
  }
}
