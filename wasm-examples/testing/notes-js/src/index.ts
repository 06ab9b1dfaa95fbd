// The app of ../../notes/README.md, on Hono.

import { Hono } from "hono";
import { bearerAuth } from "hono/bearer-auth";
import { streamSSE } from "hono/streaming";
import { validator } from "hono/validator";
import * as z from "zod";

const VERSION = "first";
const { TOKEN, QUOTE_URL } = z.object({ TOKEN: z.string(), QUOTE_URL: z.string() }).parse(process.env);

const Draft = z.object({ text: z.string().min(1).max(200) });
const validDraft = validator("json", (body, c) => Draft.safeParse(body).data ?? c.text("invalid note", 400));

function insert(env: Env, draft: z.infer<typeof Draft>) {
  return env.DB.prepare("INSERT INTO notes (text) VALUES (?) RETURNING id, text").bind(draft.text).first();
}

const app = new Hono<{ Bindings: Env }>().basePath("/api");

app.get("/notes", async (c) => {
  const { results } = await c.env.DB.prepare("SELECT id, text FROM notes ORDER BY id").all();
  return c.json(results);
});

app.get("/notes/:id", async (c) => {
  const note = await c.env.DB.prepare("SELECT id, text FROM notes WHERE id = ?").bind(c.req.param("id")).first();
  return note ? c.json(note) : c.notFound();
});

app.post("/notes", bearerAuth({ token: TOKEN }), validDraft, async (c) => {
  return c.json(await insert(c.env, c.req.valid("json")), 201);
});

app.get("/quote", async (c) => {
  const response = await fetch(QUOTE_URL);
  return c.text(await response.text());
});

app.get("/events", (c) =>
  streamSSE(c, async (stream) => {
    while (!stream.aborted) {
      const count = await c.env.DB.prepare("SELECT count(*) AS count FROM notes").first("count");
      await stream.writeSSE({ data: String(count) });
      await stream.sleep(200);
    }
  }),
);

app.get("/version", (c) => c.text(VERSION));

app.get("/crash", () => {
  throw new Error("requested by the client");
});

export default {
  fetch: app.fetch,

  async message({ payload }: { payload: Uint8Array }, env: Env) {
    await insert(env, Draft.parse(JSON.parse(new TextDecoder().decode(payload))));
  },

  async task({ args }: { args: string[] }, env: Env) {
    const draft = Draft.safeParse({ text: args[1] });
    if (!draft.success) return 3;
    await insert(env, draft.data);
    return 0;
  },

  async scheduled({ scheduledTime }: { scheduledTime: number }, env: Env) {
    const seconds = scheduledTime / 1000;
    await env.DB.prepare("INSERT INTO ticks VALUES (?)").bind(seconds).run();
  },
};
