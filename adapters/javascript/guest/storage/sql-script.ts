// Splits SQL into statements, because a call to the host runs only one.

export interface Statement {
  sql: string;
  /** The first keyword in upper case. After `WITH`, it is that of the main statement. */
  keyword: string;
  /** Whether it has the operator `/`. */
  divides: boolean;
}

const TOKEN = /\ufeff|--[^\n]*|\/\*.*?(?:\*\/|$)|'[^']*'?|"[^"]*"?|`[^`]*`?|\[[^\]]*\]?|[\w$\u0080-\uffff]+|\S/gs;
const TRIGGER = /^(?:EXPLAIN (?:QUERY PLAN )?)?CREATE (?:TEMP |TEMPORARY )?TRIGGER /;
const MAIN_KEYWORDS = new Set(["SELECT", "VALUES", "INSERT", "REPLACE", "UPDATE", "DELETE"]);

export function splitStatements(script: string): Statement[] {
  const statements: Statement[] = [];
  let tokens: string[] = [];
  let start = 0;

  function finish(end: number): void {
    const sql = script.slice(start, end);
    if (tokens.length > 0) statements.push({ sql, keyword: mainKeyword(tokens), divides: tokens.includes("/") });
    tokens = [];
  }

  for (const { 0: token, index } of script.matchAll(TOKEN)) {
    if (token === "\ufeff" || token.startsWith("--") || token.startsWith("/*")) continue;
    if (token === ";" && !isInTriggerBody(tokens)) {
      finish(index);
      continue;
    }
    if (tokens.length === 0) start = index;
    tokens.push(token.toUpperCase());
  }
  finish(script.length);
  return statements;
}

/** As in `sqlite3_complete`, only the semicolon after `; END` ends a trigger. */
function isInTriggerBody(tokens: string[]): boolean {
  return TRIGGER.test(tokens.slice(0, 7).join(" ")) && !(tokens.at(-2) === ";" && tokens.at(-1) === "END");
}

function mainKeyword(tokens: string[]): string {
  if (tokens[0] !== "WITH") return tokens[0] ?? "";

  let depth = 0;
  for (const token of tokens) {
    if (token === "(") depth += 1;
    if (token === ")") depth -= 1;
    if (depth === 0 && MAIN_KEYWORDS.has(token)) return token;
  }
  return "WITH";
}
