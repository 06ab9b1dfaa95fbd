// Tells a `require` that always runs from one that a module can do without.

/** @typedef {import("acorn").AnyNode} Node */

const BRANCHES = new Set([
  "TryStatement",
  "IfStatement",
  "SwitchStatement",
  "ConditionalExpression",
  "LogicalExpression",
  "FunctionDeclaration",
  "FunctionExpression",
  "ArrowFunctionExpression",
]);

/** @type {WeakMap<object, Map<string, Set<string>>>} */
const unconditionalByProject = new WeakMap();

/**
 * Whether every `require(specifier)` of a module is in a `try`, a branch or a function.
 * @param {import("./project.js").Project} project
 * @param {string} module
 * @param {string} specifier
 */
export function isRequireOptional(project, module, specifier) {
  const byModule = unconditionalByProject.get(project) ?? new Map();
  unconditionalByProject.set(project, byModule);
  if (!byModule.has(module)) byModule.set(module, new Set(unconditionalRequires(parse(project, module))));
  return !byModule.get(module).has(specifier);
}

/**
 * @param {import("./project.js").Project} project
 * @param {string} module
 */
function parse(project, module) {
  /** @type {typeof import("acorn")} */
  const acorn = project.require("acorn");
  /** @type {import("acorn").Options} */
  const options = {
    ecmaVersion: "latest",
    allowReturnOutsideFunction: true,
    allowImportExportEverywhere: true,
    allowAwaitOutsideFunction: true,
  };

  const text = project.read(module);
  try {
    return acorn.parse(text, options);
  } catch {
    // The module has types, JSX or newer syntax.
    /** @type {typeof import("esbuild")} */
    const esbuild = project.require("esbuild");
    const loader = /\.[cm]?ts$/.test(module) ? "ts" : "tsx";
    return acorn.parse(esbuild.transformSync(text, { loader, target: "es2022", format: "esm" }).code, options);
  }
}

/**
 * @param {Node} node
 * @returns {Generator<string>}
 */
function* unconditionalRequires(node) {
  if (BRANCHES.has(node.type)) return;

  if (node.type === "CallExpression") {
    const [argument] = node.arguments;
    const isRequire = node.callee.type === "Identifier" && node.callee.name === "require";
    if (isRequire && argument?.type === "Literal") yield String(argument.value);

    // `(function () { ... })()` and `(function () { ... }).call(this)` run at once.
    const callee = node.callee.type === "MemberExpression" ? node.callee.object : node.callee;
    if (callee.type === "FunctionExpression" || callee.type === "ArrowFunctionExpression") {
      yield* unconditionalRequires(callee.body);
    }
  }

  for (const child of Object.values(node).flat()) {
    if (typeof child?.type === "string") yield* unconditionalRequires(child);
  }
}
