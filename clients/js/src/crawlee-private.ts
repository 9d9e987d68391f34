// The protected names of Crawlee that we use because no public hook exists. Each is checked when a crawler is created.
//
// In this file, `loss` is the part of a message that says what goes wrong if Crawlee lacks the name.
import { warn } from "./crawl-log.js";
import { check } from "./options.js";

/** The losses about which the user has been warned. */
const warnings = new Set<string>();

function explain(crawler: object, name: string, loss: string): string {
  return `this ${crawler.constructor.name} has no ${name}, so ${loss}. Upgrade crawl-leases, or install Crawlee 3.18`;
}

/** Returns a member of the crawler, and throws if it is missing, because requests would then use no proxy. */
function required(crawler: object, name: string, loss: string) {
  const member = Reflect.get(crawler, name);
  check(member, explain(crawler, name, loss));
  return member;
}

/** Returns whether the crawler has all these members, and warns once if it does not. */
function has(crawler: object, names: string[], loss: string): boolean {
  const missing = names.find((name) => !(name in crawler));
  if (missing && !warnings.has(loss)) {
    warnings.add(loss);
    warn(`${explain(crawler, missing, loss)}.`);
  }
  return !missing;
}

/** Returns the client that Crawlee has chosen. The option `httpClient` could only replace that, and not wrap it. */
export function httpClientOf<Client>(crawler: object): Client {
  return required(crawler, "httpClient", "its requests would use no proxy");
}

export function replaceHttpClient(crawler: object, httpClient: object): void {
  Object.assign(crawler, { httpClient });
}

/** Makes the crawler get robots.txt from `find`. */
export function replaceRobotsFiles(crawler: object, find: (url: string) => Promise<unknown>): void {
  required(crawler, "getRobotsTxtFileForUrl", "respectRobotsTxtFile would fetch robots.txt without a proxy");
  Object.assign(crawler, { getRobotsTxtFileForUrl: find });
}

/**
 * Sets the timers of Crawlee 3 that include the navigation, while the handler keeps its own. The option
 * `navigationTimeoutSecs` would also lock the requests of the queue for those `milliseconds`, even after a crash.
 */
export function setOuterTimeouts(crawler: object, milliseconds: number): void {
  const timeouts = { navigationTimeoutMillis: milliseconds, requestHandlerTimeoutMillis: milliseconds };
  if (has(crawler, Object.keys(timeouts), "the wait for a proxy counts towards Crawlee's timeouts"))
    Object.assign(crawler, timeouts);
}

/** Returns the method of Crawlee 3 that runs the hooks, adds the cookies and calls the HTTP client. */
export function findNavigation<Context>(crawler: object): ((context: Context) => Promise<void>) | undefined {
  if (!has(crawler, ["_handleNavigation"], "preNavigationHooks do not run again for a retry")) return undefined;
  return (context) => Reflect.get(crawler, "_handleNavigation").call(crawler, context);
}

/**
 * Runs `around` in place of the crawler's handling of each request. No public hook runs for a request that skips its
 * navigation, or at the end of every request.
 */
export function aroundEachRequest<Context>(
  crawler: object,
  around: (context: Context, handle: () => Promise<void>) => Promise<void>,
): void {
  const name = "runRequestHandler" in crawler ? "runRequestHandler" : "_runRequestHandler";
  const loss =
    "a page that waits may be handled twice or use up a retry, and skipNavigation does not wait for robots.txt";
  if (!has(crawler, [name], loss)) return;
  const handle = Reflect.get(crawler, name).bind(crawler);
  Object.assign(crawler, { [name]: (context: Context) => around(context, () => handle(context)) });
}
