// Derives a locale's number patterns from what Node.js prints.

const SAMPLE = 1234567890.5;
const DIGIT_PARTS = ["integer", "group", "decimal", "fraction"];

/**
 * @param {string} locale
 * @param {string[]} currencies
 * @returns {import("../../guest/intl/layout.ts").NumberData | undefined}
 */
export function sampleNumbers(locale, currencies) {
  if (new Intl.NumberFormat(locale).resolvedOptions().numberingSystem !== "latn") return undefined;

  /** @type {import("../../guest/intl/layout.ts").NumberData} */
  const patterns = { decimal: samplePattern(locale, {}), percent: samplePattern(locale, { style: "percent" }) };
  for (const currency of currencies) {
    for (const currencyDisplay of /** @type {const} */ (["symbol", "narrowSymbol", "code"])) {
      patterns[`${currency} ${currencyDisplay}`] = samplePattern(locale, {
        style: "currency",
        currency,
        currencyDisplay,
      });
    }
  }
  return patterns;
}

/**
 * @param {string} locale
 * @param {Intl.NumberFormatOptions} options
 */
function samplePattern(locale, options) {
  const { minimumFractionDigits = 0, maximumFractionDigits = 0 } = new Intl.NumberFormat(
    locale,
    options,
  ).resolvedOptions();
  const format = new Intl.NumberFormat(locale, { ...options, minimumFractionDigits: 1 });
  const values = (/** @type {string} */ wanted, number = SAMPLE) =>
    format.formatToParts(number).flatMap(({ type, value }) => (type === wanted ? value : []));
  const template = (/** @type {number} */ number) =>
    format
      .formatToParts(number)
      .flatMap((part) => (part.type === "decimal" ? { type: "number", value: "" } : part))
      .filter(({ type }) => !DIGIT_PARTS.includes(type));

  return {
    positive: template(SAMPLE),
    negative: template(-SAMPLE),
    nonFinite: Object.fromEntries([Number.NaN, Infinity, -Infinity].map((number) => [number, template(number)])),
    decimal: values("decimal")[0] ?? "",
    group: values("group")[0] ?? "",
    groupSize: values("integer").at(-2)?.length ?? 3,
    groupFrom: values("group", options.style === "percent" ? 10 : 1000).length > 0 ? 4 : 5,
    minimumFractionDigits,
    maximumFractionDigits,
  };
}
