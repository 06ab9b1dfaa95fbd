// `Headers`, `Request`, `Response`, and the part of `fetch` that needs no server.

import { differs, equal, fails, outcome, test, utf8 } from "./harness.ts";

const multipart = (body: BodyInit) =>
  new Response(body, { headers: { "content-type": "multipart/form-data; boundary=x" } });

test("headers are trimmed, sorted and joined, except for cookies", () => {
  const headers = new Headers({ B: " 1 ", "Set-Cookie": "a=1" });
  headers.append("b", "2");
  const copy = new Headers(headers);
  copy.append("set-cookie", "b=2");
  copy.set("A", "0");

  equal([...headers].map(String), ["b,1, 2", "set-cookie,a=1"]);
  equal([...copy].map(String), ["a,0", "b,1, 2", "set-cookie,a=1", "set-cookie,b=2"]);
  equal([copy.getSetCookie(), copy.get("missing")], [["a=1", "b=2"], null]);
});

test("headers reject line breaks and invalid names", async () => {
  await fails(() => new Headers({ a: "1\r\nb: 2" }), "TypeError");
  await fails(() => new Headers({ "a b": "1" }), "TypeError");
});

test("a body can be read once, and once more for each clone", async () => {
  for (const body of ["é", utf8("é"), new Blob(["é"]), new Blob(["é"]).stream()]) {
    const response = new Response(body);
    const copy = response.clone();

    equal([await response.text(), await copy.text(), response.bodyUsed], ["é", "é", true]);
    await fails(() => response.text(), /already been used/);
  }
});

test("moving a body to another response uses it up", async () => {
  const original = Response.json({ a: 1 }, { status: 201 });
  const moved = new Response(original.body, original);

  equal([moved.status, await moved.json(), original.bodyUsed], [201, { a: 1 }, true]);
});

test("a request with a new body loses the old length", () => {
  const original = new Request("http://a/", { method: "post", body: "1", headers: { "content-length": "1" } });
  const changed = new Request(original, { body: "22" });

  const length = differs({ reason: "the header would contradict the body", coracle: null, workerd: "1" });
  equal([changed.method, changed.headers.get("content-length")], ["POST", length]);
});

test("a multipart form is encoded with escaped names", async () => {
  const form = new FormData();
  form.append('a"; filename=b', "é\r\n--");
  form.append("file", new File(["data"], "ü; x.bin", { type: "image/png" }));
  const response = new Response(form);
  const boundary = response.headers.get("content-type")?.split("boundary=")[1];

  equal((await response.text()).trimEnd().split("\r\n"), [
    ...[`--${boundary}`, 'Content-Disposition: form-data; name="a%22; filename=b"', "", "é", "--"],
    ...[`--${boundary}`, 'Content-Disposition: form-data; name="file"; filename="ü; x.bin"'],
    ...["Content-Type: image/png", "", "data", `--${boundary}--`],
  ]);
});

test("a multipart form is parsed with its binary files", async () => {
  const bytes = Uint8Array.from({ length: 256 }, (_, index) => index);
  const parts = [
    '--x\r\nContent-Disposition: form-data; name="a%22; filename=b"\r\n\r\né\r\n--\r\n',
    '--x\r\nContent-Disposition: form-data; name="file"; filename="ü; x.bin"\r\nContent-Type: image/png\r\n\r\n',
  ];
  const form = await multipart(new Blob([...parts, bytes, "\r\n--x--\r\n"])).formData();
  const file = form.get("file") as File;

  const reason = "the standard reverses the escapes of a name";
  equal(form.get(differs({ reason, coracle: 'a"; filename=b', workerd: "a%22; filename=b" })), "é\r\n--");
  equal([file.name, file.type, await file.arrayBuffer()], ["ü; x.bin", "image/png", bytes.buffer]);
});

test("a truncated multipart form is rejected", async () => {
  await fails(() => multipart('--x\r\nContent-Disposition: form-data; name="a"\r\n\r\n1').formData(), "TypeError");
});

test("a status without a body drops the one that it is given", async () => {
  const reason = "apps for Bun and Hono's Node.js server rely on it";
  const body = await outcome(() => new Response("{}", { status: 204 }).body);

  equal(body, differs({ reason, coracle: null, workerd: "TypeError" }));
});

test("a redirect encodes its URL and converts its status", () => {
  const { status, headers } = Response.redirect("https://bücher.example/a b?q=é", "301" as never);

  equal([status, headers.get("location")], [301, "https://xn--bcher-kva.example/a%20b?q=%C3%A9"]);
});

test("statusText defaults to the phrase of the status", () => {
  const text = (init?: ResponseInit) => new Response(null, init).clone().statusText;

  equal([text(), text({ status: 404 })], ["OK", "Not Found"]);
  equal(text({ status: 599 }), differs({ reason: "the status has no phrase", coracle: "", workerd: "Server Error" }));
  equal([text({ statusText: "Fine" }), text({ statusText: "" }), Response.error().statusText], ["Fine", "", ""]);
});

test("fetch decodes a data: URL", async () => {
  const read = async (url: string) => {
    const response = await fetch(url);
    return [response.status, response.headers.get("content-type"), await response.bytes()];
  };

  equal(await read("data:,a%20é%zz?b#c"), [200, "text/plain;charset=US-ASCII", utf8("a é%zz?b")]);
  equal(await read("data:image/png;BASE64,/w%3D%3D"), [200, "image/png", Uint8Array.of(255)]);
  equal(await read("data:;charset=utf-8;base64,YQ"), [200, "text/plain;charset=utf-8", utf8("a")]);
});

test("fetch rejects a malformed data: URL", async () => {
  await fails(() => fetch("data:text/plain"), "TypeError");

  const reason = "the standard rejects invalid base64";
  const result = await outcome(async () => (await fetch("data:;base64,*")).status);
  equal(result, differs({ reason, coracle: "TypeError", workerd: 200 }));
});
