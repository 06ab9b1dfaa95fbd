// The files in which the builder passes an app to the guest. `builder/layers.js` writes them.

/** The bundle is cut into the code of packages, and the project's own code, which an edit changes. */
export type Layer = "dependencies" | "source";

export type Binding =
  { type: "sqlite" | "key_value"; name: string } | { type: "assets" } | { type: "json"; value: unknown };

export interface Settings {
  bindings: Record<string, Binding>;
  crons: string[];
  /** The value of `controller.cron` for each expression that wrangler's configuration spells differently. */
  cronLabels: Record<string, string>;
  hasMessages: boolean;
}

/** The next part of the bundle: `length` UTF-16 code units of `/coracle/LAYER.js`, which make up `lines` lines. */
export interface Chunk {
  layer: Layer;
  length: number;
  lines: number;
}

/** `/coracle/app.json`. */
export interface Manifest {
  settings: Settings;
  chunks: Chunk[];
  /** Whether the app imports a `serve` function, which it may call after its modules have been evaluated. */
  importsServe: boolean;
}

/**
 * `/coracle/LAYER.lines.json`. A run `[start, file, line]` maps the layer's lines from `start` up to the next run to
 * consecutive lines of `files[file]`. Lines count from 0.
 */
export interface LineTable {
  files: string[];
  runs: [start: number, file: number, line: number][];
}

/** `/coracle/unicode.json`: the contents of a character class for each escape in the bundle, such as `\p{L}`. */
export type UnicodeTable = Record<string, string>;

/** The variable `__coracle` of the bundle. */
export interface BundleHost {
  /** Receives the entry module's namespace. */
  setExports(namespace: Record<string, unknown>): void;
  /** Receives the handler of an app that starts a server instead of exporting one. */
  serve(handler: object): void;
}
