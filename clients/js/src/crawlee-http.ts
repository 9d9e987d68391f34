// What the wrappers for Crawlee's HTTP clients share. They are in crawlee-http3.ts and crawlee-http4.ts, for those
// versions of Crawlee. The client itself still sends the requests, and makes them look like a browser's.
//
// A "rule" is the user's function that recognises bans. A `Place` is a page's share of the crawler's concurrency.
import { type Reply, resultOf } from "./attempt.js";
import type { Renewals } from "./crawlee-renewal.js";
import type { LeaseOptions, SiteResponse } from "./options.js";
import type { Place } from "./places.js";

/** What the wrappers offer besides the methods of their client. */
export interface LeasedClient {
  /** Fails unless the client uses a proxy for one of these protocols. */
  checkProxy(...protocols: string[]): Promise<void>;
  /** Loads a text file that the crawler itself needs. */
  getFile(url: string, ignoreTlsErrors: boolean): Promise<SiteResponse>;
}

/**
 * Whether a response is a file that is no text. Crawlee cancels the download of a file that it cannot parse, so such a
 * file is not read before the report.
 */
export function isDownload({ status, headers }: Reply<unknown>): boolean {
  return status < 300 && !/text|xml|json/i.test(`${headers["content-type"] ?? "text"}`);
}

/**
 * Extends a rule, so that these statuses are judged without the table of blocks. The user has told Crawlee that they
 * want such responses.
 */
export function exceptStatuses(rule: LeaseOptions["rule"], statuses: number[] = []): LeaseOptions["rule"] {
  if (!statuses.length) return rule;
  return (response) => rule?.(response) || (statuses.includes(response.status) && resultOf(response.status));
}

/** What the wrappers need to know of their crawler. */
export interface Crawl {
  /** The time for one attempt at a navigation. */
  timeoutMs: number;
  isBrowser: boolean;
  /** Whether the program has a rule for bans. */
  hasRule: boolean;
  newPlace(): Place | undefined;
  /** Runs Crawlee's hooks again, to build the request for a retry. */
  renewals: Renewals;
  /** Aborts the waiting pages when the present run ends. */
  runEnd: AbortController;
}
