// An HTTP component, written like a service worker.

/**
 * @param {Request} request
 * @returns {Promise<Response>}
 */
async function handle(request) {
  const url = new URL(request.url);
  console.log(`${request.method} ${url.pathname}`);

  if (url.pathname !== "/") {
    return new Response("not found\n", { status: 404 });
  }
  return new Response(`Hello from JavaScript, ${url.searchParams.get("name") ?? "world"}\n`);
}

addEventListener("fetch", (event) => {
  const fetchEvent = /** @type {FetchEvent} */ (event);
  fetchEvent.respondWith(handle(fetchEvent.request));
});
