// Shims replace modules and globals of other hosts, and are bundled into the apps that use them.
// They import each other as `coracle:NAME`, and packages from the toolchain.

/** Passed by `guest/loader.ts`. */
declare const __coracle: import("../guest/app-layout.ts").BundleHost;

/** Defined by `builder/bundle.js`. An app without these cannot import `serveStatic`. */
declare const __assets: { binding: string; directory: string };

/** Defined by `builder/bundle.js`: Vite's constants of `import.meta.env`. */
declare const __buildEnv: Record<string, string | boolean>;

declare module "util/" {
  import util from "node:util";
  export default util;
}
