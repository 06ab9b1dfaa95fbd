/** The `env` of handlers, which is `c.env` in Hono. Add the app's variables and secrets as strings. */
interface Env {
  /** The app's replicated SQLite database. */
  DB: D1Database;
  /** The key-value store `default`. */
  KV: KVNamespace;
}
