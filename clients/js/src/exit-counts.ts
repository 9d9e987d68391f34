// Records through which exits the requests to a site went. The crawl's log needs this so that it does not blame the
// site, or all proxies, for a problem that only one exit has had.
//
// An exit's name is `undefined` at a gateway, which counts as several exits. This is a port of `exit_counts.py` of the
// Python client.
import { Recent } from "./recent.js";

/** The most exits that are remembered for one site. */
export const MAX_EXITS = 256;

/** The exits through which some requests went. It only tells one exit from several. */
export class ExitsSeen {
  #first?: string;
  #areSeveral = false;

  add(exit: string | undefined): this {
    this.#first ??= exit;
    this.#areSeveral ||= !exit || exit !== this.#first;
    return this;
  }

  get isOne(): boolean {
    return this.#first !== undefined && !this.#areSeveral;
  }
}

/** The pages that have come through one exit. */
interface ExitPages {
  proxy: string;
  pages: number;
  /** How many of them had each error status. */
  errors: Record<number, number>;
}

/** An error status that only one exit has got. */
export interface LoneStatus {
  status: number;
  proxy: string;
  /** The pages with that status, all pages of that exit, and the pages of the other exits. */
  errors: number;
  pages: number;
  otherPages: number;
}

export class PagesByExit {
  readonly #exits = new Recent<string, ExitPages>(MAX_EXITS);

  add(exit: string, proxy: string, status: number): void {
    const record = this.#exits.get(exit) ?? { proxy, pages: 0, errors: {} };
    record.pages++;
    if (status >= 400) record.errors[status] = (record.errors[status] ?? 0) + 1;
    this.#exits.set(exit, record);
  }

  /** Returns an exit that has got this status `count` times. If that is the total, no other exit has got the status. */
  exitWith(status: number, count: number): ExitPages | undefined {
    return [...this.#exits.values()].find(({ errors }) => errors[status] === count);
  }
}
