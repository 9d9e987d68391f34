// The options that all adapters take, and their checks.

/** What a "rule" can say about a response. A rule is the user's function that recognises bans. */
export const RESULTS = ["OK", "Banned", "RateLimited", "Error"] as const;
export type Result = (typeof RESULTS)[number];

/** A response as a rule sees it. The names of the headers are in lower case. */
export interface SiteResponse {
  url: string;
  status: number;
  headers: Record<string, string | string[] | undefined>;
  text: string;
}

export interface LeaseOptions {
  /** `NAME` or `NAMESPACE/NAME`. The default is the pool of the forwarder. */
  pool?: string;
  /** Labels that the proxies must have, such as `{ geo: "eu" }`. Without `pool`, the default is the forwarder's selector. */
  selector?: Record<string, string>;
  /** The name of a sticky session, such as an account. All its requests use the same exit. */
  session?: string;
  /** Whether the crawl rotates through the pool. By default it does, unless it may have logged in. */
  rotate?: boolean;
  /** How many requests go through one proxy at a time. By default, the forwarder allows one to eight. */
  requestsPerProxy?: number;
  /** The host that leases are taken for, whatever host a request goes to. Name it for a browser context. */
  site?: string;
  /** Recognises a ban, such as a captcha. If it returns nothing, the status code decides. */
  rule?: (response: SiteResponse) => Result | false | null | undefined;
  /** Whether the block pages of known defences count as bans without a rule. The default is true. */
  knownBlocks?: boolean;
  /** Whether a block page that is given up throws `PageRefused`. The default is true. */
  raiseRefused?: boolean;
  /** For how many seconds a request waits for a working proxy. By default it waits for a free one without a limit. */
  wait?: number;
  /** The most seconds for a page, with all its waits, retries and redirects. By default there is no limit. */
  deadline?: number;
  /** The forwarder's URL. The default is `HTTPS_PROXY` if that is on loopback, or else `http://127.0.0.1:3128`. */
  forwarder?: string;
}

/** A label as `key=value`. The forwarder checks the rest of its syntax. */
const LABEL = /^[\w./-]+=[\w.-]*$/;

/** Throws a `TypeError` with this problem unless the condition holds. */
export function check(isValid: unknown, problem: string): asserts isValid {
  if (!isValid) throw new TypeError(`crawl-leases: ${problem}`);
}

export function checkOptions(options: LeaseOptions): void {
  const { pool, selector = {}, session, site, rotate, requestsPerProxy = 1, ...rest } = options;
  const { rule, knownBlocks, raiseRefused, wait = 0, deadline = Infinity, forwarder: _, ...others } = rest;
  const [unknown] = Object.keys(others);
  // The keys of a string or an array begin with "0".
  check(unknown !== "0", 'the options must be an object, such as { pool: "eu" }');
  check(!unknown, `there is no option ${unknown}. The options are listed in docs/reference/client-options.md`);
  for (const [name, value = "-"] of Object.entries({ pool, session, site })) {
    check(typeof value === "string" && /^[^,:]+$/.test(value), `${name} must be a name without a comma or colon`);
  }
  // A Map has no entries for `Object.entries`, so its labels would be lost.
  const isObject = Object.prototype.toString.call(selector) === "[object Object]";
  const labels = isObject ? Object.entries(selector) : [];
  const isValid = labels.every(([key, value]) => typeof value === "string" && LABEL.test(`${key}=${value}`));
  check(isObject && isValid, 'selector must map labels to strings, such as { geo: "eu" }');
  for (const [name, value = false] of Object.entries({ rotate, knownBlocks, raiseRefused })) {
    check(typeof value === "boolean", `${name} must be true or false`);
  }
  check(
    Number.isSafeInteger(requestsPerProxy) && requestsPerProxy > 0,
    "requestsPerProxy must be a whole number above 0",
  );
  check(!rule || typeof rule === "function", "rule must be a function");
  check(typeof wait === "number" && wait >= 0, "wait must be a number of seconds, 0 or more");
  check(typeof deadline === "number" && deadline > 0, "deadline must be a number of seconds above 0");
}
