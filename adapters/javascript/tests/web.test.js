// The guest's Fetch classes and formats, compared with those of Node.js where it has them.

import assert from "node:assert/strict";
import { test } from "node:test";
import { importGuest } from "./support.js";

/** @type {typeof globalThis & typeof import("../guest/web/locale.ts")} */
const guest = importGuest("../tests/web-entry.ts", {});

test("headers match those of Node.js", () => {
  const [actual, expected] = [guest.Headers, Headers].map((Class) => {
    const headers = new Class({ B: " 1 ", "Set-Cookie": "a=1" });
    headers.append("b", "2");
    headers.append("set-cookie", "b=2");
    const copy = new Class(headers);
    copy.append("set-cookie", "c=3");
    copy.set("A", "0");
    return [[...headers], [...copy], copy.getSetCookie(), copy.get("missing")];
  });
  assert.deepEqual(actual, expected);
});

test("headers reject line breaks and invalid names", () => {
  assert.throws(() => new guest.Headers({ a: "1\r\nb: 2" }), /line break/);
  assert.throws(() => new guest.Headers({ "a b": "1" }), /invalid header name/);
});

test("a body can be read once, and once more for each clone", async () => {
  for (const body of ["é", new TextEncoder().encode("é"), new Blob(["é"]), new Blob(["é"]).stream()]) {
    const response = new guest.Response(body);
    const copy = response.clone();
    assert.deepEqual([await response.text(), await copy.text(), response.bodyUsed], ["é", "é", true]);
    await assert.rejects(response.text(), /already been used/);
  }
});

test("moving a body to another response uses it up", async () => {
  const original = guest.Response.json({ a: 1 }, { status: 201 });
  const moved = new guest.Response(original.body, original);
  assert.deepEqual([moved.status, await moved.json(), original.bodyUsed], [201, { a: 1 }, true]);
});

test("a request with a new body loses the old length", () => {
  const original = new guest.Request("http://a/", { method: "post", body: "1", headers: { "content-length": "1" } });
  const changed = new guest.Request(original, { body: "22" });
  assert.deepEqual([changed.method, changed.headers.get("content-length")], ["POST", null]);
});

test("multipart forms round-trip with Node.js in both directions", async () => {
  const bytes = Uint8Array.from({ length: 256 }, (_, index) => index);
  const form = new FormData();
  form.append('a"; filename=b', "é\r\n--");
  form.append("file", new File([bytes], "ü; x.bin", { type: "image/png" }));

  for (const [Encoder, Decoder] of /** @type {const} */ ([
    [Response, guest.Response],
    [guest.Response, Response],
  ])) {
    const encoded = new Encoder(form);
    const parsed = await new Decoder(await encoded.arrayBuffer(), { headers: [...encoded.headers] }).formData();
    const file = /** @type {File} */ (parsed.get("file"));
    assert.equal(parsed.get('a"; filename=b'), "é\r\n--");
    assert.deepEqual(
      [file.name, file.type, new Uint8Array(await file.arrayBuffer())],
      ["ü; x.bin", "image/png", bytes],
    );
  }
});

test("a truncated multipart form is rejected", async () => {
  const body = '--x\r\nContent-Disposition: form-data; name="a"\r\n\r\n1';
  const response = new guest.Response(body, { headers: { "content-type": "multipart/form-data; boundary=x" } });
  await assert.rejects(response.formData(), /incomplete/);
});

test("numbers and dates have the en-US formats", () => {
  for (const number of [0, -1234567.8915, 999.9999]) {
    for (const options of [{}, { minimumFractionDigits: 2, maximumFractionDigits: 2 }]) {
      assert.equal(guest.formatNumber(number, "en-US", options), number.toLocaleString("en-US", options));
    }
  }

  const date = new Date("2024-03-05T15:04:09Z");
  /** @type {Intl.DateTimeFormatOptions[]} */
  const cases = [
    {},
    { weekday: "long", year: "numeric", month: "long", day: "numeric" },
    { month: "short", year: "numeric" },
    { year: "2-digit", month: "2-digit", day: "2-digit", hour: "2-digit", minute: "2-digit", hour12: false },
  ];
  for (const options of cases) {
    const expected = date.toLocaleString("en-US", { ...options, timeZone: "UTC" }).replace("\u202f", " ");
    assert.equal(guest.formatDate(date, "both", "en-US", options), expected);
  }
});

test("an unavailable locale is reported once", (context) => {
  const warn = context.mock.method(console, "warn", () => {});
  assert.deepEqual([guest.formatNumber(1000, "de"), guest.formatNumber(1, "de")], ["1,000", "1"]);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0]?.arguments[0], /ignores the locale de/);
});

test("a status without a body drops the one that it is given", () => {
  const response = new guest.Response("{}", { status: 204 });
  assert.deepEqual([response.status, response.body], [204, null]);
});

test("a redirect encodes its URL and converts its status as in Node.js", () => {
  const [actual, expected] = [guest.Response, Response].map((Class) => {
    const { status, headers } = Class.redirect("https://bücher.example/a b?q=é", /** @type {any} */ ("301"));
    return [status, headers.get("location")];
  });
  assert.deepEqual(actual, expected);
});
