// @ts-check

/** The server sends an empty message after 5 s of silence. */
const SILENCE_MAX_MS = 15_000;

const list = /** @type {HTMLElement} */ (document.querySelector("ul"));
const input = /** @type {HTMLInputElement} */ (document.querySelector("input"));
const button = /** @type {HTMLButtonElement} */ (document.querySelector("button"));
let socket = connect();

function connect() {
  const current = new WebSocket(`/chat${location.search}`);
  let watchdog = setTimeout(reconnect, SILENCE_MAX_MS);

  function reconnect() {
    clearTimeout(watchdog);
    current.onclose = current.onmessage = null;
    current.close();
    if (!button.disabled) show("Reconnecting. You may miss messages.");
    button.disabled = true;
    // The random delay keeps all clients from returning at once.
    setTimeout(() => (socket = connect()), 200 + Math.random() * 1000);
  }

  current.onopen = () => (button.disabled = false);
  current.onclose = reconnect;
  current.onmessage = ({ data }) => {
    clearTimeout(watchdog);
    watchdog = setTimeout(reconnect, SILENCE_MAX_MS);
    if (!data) return;

    const { name, text } = JSON.parse(data);
    show(`${name}: ${text}`);
  };
  return current;
}

/** @param {string} text */
function show(text) {
  list.append(Object.assign(document.createElement("li"), { textContent: text }));
}

input.form?.addEventListener("submit", (event) => {
  event.preventDefault();
  socket.send(input.value);
  input.value = "";
});
