import { Hono } from "hono";

const app = new Hono<{ Bindings: Env }>();

app.get("/", (c) => c.text(`Hello from JavaScript, ${c.req.query("name") ?? "world"}\n`));

export default app;
