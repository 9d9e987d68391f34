// Counts the requests of a minute or of a whole crawl, and words them as the figures of a line. Times are in seconds.
//
// A failed request is a "refusal" if the site has answered it, and otherwise an "error". An "error page" is no failure:
// it has a status such as 404, and the program gets it. An `exit` is undefined if its address may change.
import { ExitsSeen, type LoneStatus, PagesByExit } from "./exit-counts.js";
import { OwnLimits } from "./own-limits.js";

import { type State, verdictOf } from "./site-verdicts.js";

/** The number of requests below which the figures say little. */
export const FEW_REQUESTS = 10;
/** The share of failed requests that changes the verdict. */
const MANY_FAILED = 0.25;
/** The most statuses or names of blocks that a line lists. */
const MAX_NAMES = 5;
/** The depth of a request that the site has answered. */
export const RESPONSE = 2;
/** How far a failed request has come: to the proxy, towards the site, or to a response. */
export const DEPTH = {
  ProxyError: 0,
  NoTunnel: 1,
  NoResponse: 1,
  ServerError: RESPONSE,
  Forbidden: RESPONSE,
  RateLimited: RESPONSE,
  Busy: RESPONSE,
};

/** The rate to which a lease is throttled. `by` is the kind of limit, such as `SitePerExit`. */
export interface Limit {
  by: string;
  requestsPerSecond: number;
  /** Whether requests have recently waited for it. */
  heldBack: boolean;
}

/** A request that has failed. */
export interface Failure {
  kind: keyof typeof DEPTH;
  proxy: string;
  /** The scheme, the host and the port of the request. */
  origin: string;
  /** What the proxy or the site has answered. */
  answer: string;
  /** The name of the block, or else the status. */
  name?: string;
  /** The title of the block, and a sentence about what helps. */
  block?: string;
  /** Whether its page gets no further attempt. */
  isLost?: boolean;
  /** Whether its page has failed before. robots.txt always counts as a retry, because many sites forbid only that. */
  isRetry?: boolean;
  /** Whether the site has served no page yet, so that a control request would show nothing. */
  lacksControl?: boolean;
  isBadCertificate?: boolean;
}

/** The requests of a minute, or of a whole crawl. */
export class Counts {
  requests = 0;
  pages = 0;
  heldBack = 0;
  refused = 0;
  errors = 0;
  lost = 0;
  /** The pages that have reached their deadline. */
  expired = 0;
  /** How many of the refusals were known blocks, and the `block` of the last one. */
  blocked = 0;
  block?: string;
  /** Whether a response has looked like one about which `UnknownBlocks` has warned. */
  isSuspect = false;
  readonly refusedWith = new Set<string | undefined>();
  /** The pages that are errors such as 401 or 404, which we neither retry nor count as refusals. */
  errorPages = 0;
  readonly #statuses = new Map<number, number>();
  limit?: Limit;
  readonly ownLimits = new OwnLimits();
  lastError?: Failure;
  lastLost?: Failure;
  /** The exits of all requests, and of those that have failed. */
  readonly tried = new ExitsSeen();
  readonly failedThrough = new ExitsSeen();
  readonly #byExit = new PagesByExit();

  constructor(public since: number) {}

  succeed(
    exit: string | undefined,
    proxy: string | undefined,
    limit: Limit | undefined,
    isPage: boolean,
    status: number,
  ): void {
    this.requests++;
    this.tried.add(exit);
    if (isPage && exit) this.#byExit.add(exit, proxy ?? exit, status);
    if (isPage) this.pages++;
    if (isPage && status >= 400) {
      this.errorPages++;
      this.#statuses.set(status, (this.#statuses.get(status) ?? 0) + 1);
    }
    if (limit?.heldBack) this.heldBack++;
    this.limit = limit ?? this.limit;
  }

  fail(exit: string | undefined, failure: Failure): void {
    this.requests++;
    this.tried.add(exit);
    this.failedThrough.add(exit);
    if (DEPTH[failure.kind] < RESPONSE) {
      this.errors++;
      this.lastError = failure;
    } else {
      this.refused++;
      if (failure.block) {
        this.blocked++;
        this.block = failure.block;
      }
      if (this.refusedWith.size < MAX_NAMES) this.refusedWith.add(failure.name);
    }
    if (failure.isLost) {
      this.lost++;
      this.lastLost = failure;
    }
  }

  /** The most frequent statuses of the error pages. */
  get errorStatuses(): number[] {
    return [...this.#statuses]
      .sort(([, firstCount], [, secondCount]) => secondCount - firstCount)
      .map(([status]) => status)
      .slice(0, MAX_NAMES);
  }

  /** The most frequent error status. It is missing unless most pages are error pages. */
  get usualErrorStatus(): number | undefined {
    return this.pages >= FEW_REQUESTS && 2 * this.errorPages > this.pages ? this.errorStatuses[0] : undefined;
  }

  /** Returns the state and the verdict if the error pages are a problem. `total` has the whole crawl. */
  judgeStatuses(total: Counts): { state: State; verdict: string } | undefined {
    for (const status of this.errorStatuses) {
      const lone = this.#loneStatus(status, total);
      if (!lone) continue;
      const hasEnoughPages = Math.min(lone.errors, lone.otherPages) >= FEW_REQUESTS;
      const isUsualForExit = 2 * lone.errors > lone.pages;
      if (hasEnoughPages && isUsualForExit) {
        return { state: "loneStatus", verdict: verdictOf("loneStatus", lone, true, this.tried) };
      }
    }
    const status = this.usualErrorStatus;
    if (!status) return undefined;
    const lone = this.#loneStatus(status, total);
    return { state: "mostly4xx", verdict: verdictOf("mostly4xx", lone ?? { status }, Boolean(lone), this.tried) };
  }

  /** Returns the exit that alone has got this status, both in these counts and in the whole crawl. */
  #loneStatus(status: number, total: Counts): LoneStatus | undefined {
    const errors = this.#statuses.get(status) ?? 0;
    const exit = this.#byExit.exitWith(status, errors);
    if (!exit || !total.#byExit.exitWith(status, total.#statuses.get(status) ?? 0)) return undefined;
    return { status, proxy: exit.proxy, errors, pages: exit.pages, otherPages: this.pages - exit.pages };
  }

  /** Whether this number of failed requests is worth a verdict. */
  isMany(failed: number): boolean {
    return failed > MANY_FAILED * this.requests && (failed >= FEW_REQUESTS || !this.pages);
  }

  /** Returns the numbers of a line, each with its words. */
  figures(until: number, isSummary: boolean, quotesError = false): string[] {
    const seconds = Math.max(1, until - this.since);
    const share = (count: number) => `${Math.ceil((100 * count) / this.requests)}%`;
    const figures = isSummary ? [`${pages(this.pages)} in ${Math.ceil(seconds)} s`] : [];
    figures.push(`${rounded(this.pages / seconds)} pages/s`);
    if (this.errorPages)
      figures.push(`${pages(this.errorPages)} with an error status (${this.errorStatuses.join(", ")})`);
    if (this.lost) figures.push(`${pages(this.lost)} failed`);
    if (this.expired) figures.push(`${pages(this.expired)} past the deadline`);
    if (this.refused) figures.push(`${share(this.refused)} refused (${[...this.refusedWith].join(", ")})`);
    const error = this.lastError;
    if (error) {
      const example = quotesError ? ` ("${error.answer}" through ${error.proxy})` : "";
      figures.push(`${share(this.errors)} errors${example}`);
    }
    return figures;
  }
}

function pages(count: number): string {
  return count === 1 ? "1 page" : `${count} pages`;
}

export function rounded(rate: number): number {
  return rate >= 10 ? Math.round(rate) : Number(rate.toPrecision(2));
}
