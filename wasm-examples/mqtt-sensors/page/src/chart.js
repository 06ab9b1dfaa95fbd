// @ts-check

/** @typedef {{ id: number, sensor: string, value: number }} Reading */

const READINGS_MAX = 50;
const chart = /** @type {SVGElement} */ (document.querySelector("svg"));
/** @type {Reading[]} */
let readings = [];

// Each stream starts with the latest readings, so a reconnection fills any gap.
function listen() {
  const events = new EventSource("/events");
  events.onmessage = ({ data }) => {
    const byId = new Map([...readings, ...JSON.parse(data)].map((reading) => [reading.id, reading]));
    readings = [...byId.values()].sort((a, b) => a.id - b.id).slice(-READINGS_MAX);
    draw();
  };
  // An EventSource reconnects by itself, except after an error status.
  events.onerror = () => events.readyState === EventSource.CLOSED && setTimeout(listen, 1000);
}

function draw() {
  const values = readings.map(({ value }) => value);
  const low = Math.min(...values);
  const range = Math.max(...values) - low || 1;
  /** @param {Reading} reading */
  const point = (reading) => ({
    x: 5 + (readings.indexOf(reading) / Math.max(readings.length - 1, 1)) * 440,
    y: 190 - ((reading.value - low) / range) * 175,
  });

  chart.replaceChildren();
  [...Map.groupBy(readings, ({ sensor }) => sensor)].forEach(([sensor, series], index) => {
    const color = `hsl(${index * 137} 70% 35%)`;
    const last = series[series.length - 1];
    const points = series.map(point).map(({ x, y }) => `${x},${y}`);
    add("polyline", { points: points.join(" "), stroke: color, fill: "none" });
    add("text", { ...point(last), dx: 5, fill: color }).textContent = `${sensor} ${last.value}`;
  });
}

/**
 * @param {string} name
 * @param {Record<string, string | number>} attributes
 */
function add(name, attributes) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, String(value));
  return chart.appendChild(element);
}

listen();
