// `GET /NAME` runs `NAME.test.ts`, and responds with one line per test. The status is 500 unless all have passed.

import { collect, type Env } from "./harness.ts";

export default {
  async fetch(request: Request, env: Env): Promise<Response> {
    const name = new URL(request.url).pathname.slice(1);
    // The bundler includes every file that matches.
    const tests = await collect(name, () => import(`./${name}.test.ts`));

    let report = "";
    let status = tests.length > 0 ? 200 : 500;
    for (const { title, body } of tests) {
      try {
        await body(env);
        report += `ok ${name}: ${title}\n`;
      } catch (error) {
        status = 500;
        const frames = (error as Error | undefined)?.stack?.match(/^ +at .*\n?/gm) ?? [];
        report += `FAILED ${name}: ${title}\n${error}\n${frames.join("")}\n`;
      }
    }
    return new Response(report, { status });
  },
};
