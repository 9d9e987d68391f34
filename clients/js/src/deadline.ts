// Implements the option `deadline`, which limits the time for a page with all its waits, retries and redirects.

/** The longest delay that a timer of Node.js supports. */
const MAX_TIMER_MS = 2 ** 31 - 1;

/** Converts seconds into a timer's delay. It is capped, because a timer with a longer delay would fire at once. */
export function timerMs(seconds: number): number {
  return Math.min(Math.ceil(1000 * seconds), MAX_TIMER_MS);
}

export class Deadline {
  /** It aborts at the deadline, unless the page has ended before. Without a deadline, it is missing. */
  readonly signal?: AbortSignal;
  readonly #timer?: NodeJS.Timeout;

  constructor(host: string, seconds = Infinity) {
    if (1000 * seconds > MAX_TIMER_MS) return;
    const controller = new AbortController();
    // `AbortSignal.timeout`, Playwright and got give their errors this name too.
    const message = `this page of ${host} has not come within its deadline of ${seconds} s`;
    this.#timer = setTimeout(() => controller.abort(new DOMException(message, "TimeoutError")), 1000 * seconds);
    this.signal = controller.signal;
  }

  get hasPassed(): boolean {
    return Boolean(this.signal?.aborted);
  }

  /** Returns the result of `work`, but rejects at the deadline, even if the work cannot be aborted. */
  race<T>(work: Promise<T>): Promise<T> {
    const { signal } = this;
    if (!signal) return work;
    return new Promise((resolve, reject) => {
      const fail = () => reject(signal.reason);
      if (signal.aborted) fail();
      signal.addEventListener("abort", fail);
      work.then(resolve, reject).finally(() => signal.removeEventListener("abort", fail));
    });
  }

  clear(): void {
    clearTimeout(this.#timer);
  }
}

/** Returns a signal that aborts with either of these, if there is any. */
export function anySignal(first?: AbortSignal | null, second?: AbortSignal): AbortSignal | undefined {
  return first && second ? AbortSignal.any([first, second]) : (first ?? second);
}
