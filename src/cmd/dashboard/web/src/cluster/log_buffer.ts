export const LINES_MAX = 5000;
export const LINE_LENGTH_MAX = 4096;

// biome-ignore lint/suspicious/noControlCharactersInRegex: terminal escape sequences start with one.
const ANSI_ESCAPE = /\x1b\[[0-9;?]*[A-Za-z]/g;

/** The tail of a log, bounded in the number and the length of its lines. */
export class LogBuffer {
  /** The last line is incomplete, and may be empty. */
  private tail = [""];

  append(text: string) {
    for (const line of (this.tail.pop() + text).split("\n")) {
      this.tail.push(line.length > LINE_LENGTH_MAX ? `${line.slice(0, LINE_LENGTH_MAX)}…` : line);
    }
    if (this.tail.length > 2 * LINES_MAX) this.tail = this.tail.slice(-LINES_MAX - 1);
  }

  /** Returns the lines without terminal escape sequences. */
  lines(): string[] {
    const lines = this.tail.at(-1) ? this.tail : this.tail.slice(0, -1);
    return lines.slice(-LINES_MAX).map((line) => line.replace(ANSI_ESCAPE, ""));
  }
}

/** Interleaves logs whose lines start with a timestamp. Each line gets the prefix of its log. */
export function mergeLogs(logs: { prefix: string; lines: string[] }[], keepsTimestamps: boolean): string[] {
  const entries = logs.flatMap(({ prefix, lines }) =>
    lines.map((line) => {
      const end = line.indexOf(" ");
      return { time: Date.parse(line.slice(0, end)), text: prefix + (keepsTimestamps ? line : line.slice(end + 1)) };
    }),
  );
  if (logs.length > 1) entries.sort((one, other) => one.time - other.time);
  return entries.slice(-LINES_MAX).map(({ text }) => text);
}
