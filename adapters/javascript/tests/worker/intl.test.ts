import { equal, test } from "./harness.ts";

test("a date has the order of its locale, and the offset of its time zone", () => {
  const date = new Date("2026-07-04T23:30:00Z");

  equal(date.toLocaleDateString("en-US", { timeZone: "UTC" }), "7/4/2026");
  equal(date.toLocaleString("en-GB", { timeZone: "Europe/London" }), "05/07/2026, 00:30:00");
});

test("a number has the symbols of its locale", () => {
  equal((0.256).toLocaleString("en-US", { style: "percent", maximumFractionDigits: 1 }), "25.6%");
  equal(new Intl.NumberFormat("en-GB", { style: "currency", currency: "GBP" }).format(-1234.5), "-£1,234.50");
});

test("letters sort before accents and case", () => {
  const names = ["Zoe", "Émile", "alice", "emil"];

  equal(names.toSorted(new Intl.Collator().compare), ["alice", "emil", "Émile", "Zoe"]);
  equal("a9".localeCompare("a10", undefined, { numeric: true }), -1);
});
