// Opens the chat of wasm-examples/chat-js at each URL in the arguments, and lets all pages send numbered messages.
//
// Each line of standard input makes it wait until every page has a fresh message of every other, and then print `ok`. It fails
// if a page shows a gap in a sender's numbers without a reconnection in between.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

const { chromium } = createRequire(new URL("../../../src/cmd/dashboard/web/", import.meta.url))("playwright-core");
const browser = await chromium.launch({
  executablePath: process.env.TEST_CHROMIUM,
  args: ["--no-proxy-server", "--disable-background-networking", "--host-resolver-rules=MAP chat.test 192.168.10.1"],
});

const pages = [];
for (const url of process.argv.slice(2)) {
  // A context of its own has connections of its own.
  const page = await (await browser.newContext({ ignoreHTTPSErrors: true })).newPage();
  await page.goto(`${url}/?name=${pages.length}`);
  await page.evaluate(() => {
    window.sent = 0;
    setInterval(() => {
      if (document.querySelector("button").disabled) return;
      document.querySelector("input").value = ++window.sent;
      document.querySelector("button").click();
    }, 500);
  });
  pages.push(page);
}

const linesOf = (page) => page.locator("li").allTextContents();

async function waitForFreshMessages() {
  const sent = await Promise.all(pages.map((page) => page.evaluate(() => window.sent)));
  const isFresh = (lines, sender) =>
    lines.some((line) => line.startsWith(`${sender}: `) && +line.slice(3) > sent[sender]);
  for (const page of pages) {
    while (!(await linesOf(page).then((lines) => sent.every((_, sender) => isFresh(lines, sender))))) {
      await setTimeout(200);
    }
  }
}

/** A message that no page shows was not published, which its sender must have seen as a reconnection. */
async function check() {
  const all = await Promise.all(pages.map(linesOf));
  const published = new Set(all.flat());
  const reconnections = all.map((lines) => lines.filter((line) => line.startsWith("Reconnecting")).length);

  for (const [index, lines] of all.entries()) {
    let last = new Map();
    for (const line of lines) {
      if (line.startsWith("Reconnecting")) {
        last = new Map();
        continue;
      }
      const [sender, number] = line.split(": ").map(Number);
      const previous = last.get(sender) ?? number - 1;
      assert.ok(previous < number, `page ${index} shows ${line} after ${previous}`);
      for (let missed = previous + 1; missed < number; missed++) {
        const isSilent = published.has(`${sender}: ${missed}`) || reconnections[sender] === 0;
        assert.ok(!isSilent, `page ${index} has missed ${sender}: ${missed}`);
      }
      last.set(sender, number);
    }
  }
  return `${published.size} messages, reconnections ${reconnections}`;
}

for await (const _ of createInterface(process.stdin)) {
  await waitForFreshMessages();
  console.log(`ok: ${await check()}`);
}
await browser.close();
