// Finds out which "own limit" slows a crawl down, so that the log can name the setting to change. An own limit comes
// from the pool, the forwarder or the client, and not from the site. Times are in seconds.
//
// A `Turn` is the forwarder's permission to send one request, and says what that request has waited for.
import type { Forwarder, Turn } from "./forwarder.js";

/** A limit matters if it has held requests back for more than FEW_SECONDS, and more than MUCH_TIME of the time. */
const FEW_SECONDS = 2;
const MUCH_TIME = 0.2;

/** The description of each limit, with its remedy. */
const LIMITS = {
  Slots: "the slots of the pool. Add proxies or raise their maxLeases",
  Quota: "a quota",
  LeaseAPI: "the lease API, which needs long to grant leases. Check the load of kube-apiserver and lease-apiserver",
  LeasesPerSite: "the forwarder's number of leases for a site. Raise --leases-per-site",
  LeasesPerTarget: "the leases that its sessions get for a site. Add proxies, or raise the pool's maxLeasesPerTarget",
  Session: "the rate of one exit, which its session keeps. If it has not logged in, leave out the option session",
  OneExit:
    "the rate of the one exit that it keeps. If it has not logged in, give a browser useIncognitoPages, and do not set rotate to false",
  Login:
    "the one exit that it keeps, because it sends a cookie or an Authorization header. If it has not logged in, set rotate to true",
  RequestsPerProxy:
    "the requests through one proxy at a time. Add proxies or raise the option requestsPerProxy, but that can get exits banned",
  Concurrency:
    "the requests to one host at a time. Raise the option concurrency, but more requests through a proxy can get its exit banned",
};

export interface OwnLimit {
  by: keyof typeof LIMITS;
  message?: string;
}

/** Whether all sites of a crawl wait for this limit together. */
export function isOfPool({ by }: OwnLimit): boolean {
  return by === "Slots" || by === "Quota" || by === "LeaseAPI";
}

/** Whether this limit caps the number of exits that the crawl uses, so that more proxies would not help. */
export function limitsExits({ by }: OwnLimit): boolean {
  return ["Session", "OneExit", "Login", "LeasesPerSite"].includes(by);
}

export function describeLimit({ by, message }: OwnLimit): string {
  return `${LIMITS[by] ?? by}${message ? ` (${message})` : ""}`;
}

/** Returns the limit for which a turn has waited. */
export function limitOf({ bottleneck, limit }: Turn, { hasSession, hasNamedSession }: Forwarder): OwnLimit | undefined {
  const waitsForOneExit = hasSession && limit?.heldBack && limit.by.endsWith("PerExit");
  if (!waitsForOneExit) return bottleneck;
  return { by: hasNamedSession ? "Session" : "OneExit" };
}

/** Adds up for how long each limit has held requests back. */
export class OwnLimits {
  /** For each limit, the total time for which requests have waited, and when the last wait ended. */
  readonly #times = new Map<string, { limit: OwnLimit; seconds: number; until: number }>();

  /** Records a wait from `from` until `now`. The time in which several requests have waited counts once. */
  add(limit: OwnLimit, from: number, now: number): void {
    const { seconds = 0, until = from } = this.#times.get(limit.by) ?? {};
    this.#times.set(limit.by, { limit, seconds: seconds + now - Math.max(from, until), until: now });
  }

  /** Returns the limit that has mattered most in a crawl of `duration` seconds, if any has. */
  worst(duration: number): OwnLimit | undefined {
    const [worst] = [...this.#times.values()].sort((first, second) => second.seconds - first.seconds);
    return worst && worst.seconds > Math.max(FEW_SECONDS, MUCH_TIME * duration) ? worst.limit : undefined;
  }
}
