const globals = globalThis as Record<symbol, unknown>;

/** The object that handlers receive as `env`. */
export const env = globals[Symbol.for("coracle.env")] as Record<string, unknown>;
