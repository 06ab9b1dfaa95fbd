/** Follows a value that the dashboard's server computes with the CLI's code. */

import { backoff, openSocket, sleep, splitLines } from "./api";
import { Observable } from "./observable";

export class LiveValue<T> {
  /** `undefined` while there is no current value. */
  readonly snapshot = new Observable<T | undefined>(undefined);

  constructor(private readonly route: string) {}

  /** Keeps {@link snapshot} up to date until `signal` aborts. */
  async run(signal: AbortSignal) {
    let failures = 0;
    while (!signal.aborted) {
      const onText = splitLines((line) => {
        failures = 0;
        this.snapshot.set(JSON.parse(line));
      });
      // The heartbeat reports why the stream has ended.
      await openSocket(`/live${this.route}`, signal, { onOpen() {}, onText }).catch(() => {});
      this.snapshot.set(undefined);
      await sleep(backoff(++failures), signal);
    }
  }
}
