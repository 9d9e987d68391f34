// The navigation hooks and the error handler that we put around those of a Crawlee program.
//
// We retry pages inside the navigation, where each attempt waits for a "turn", which is the forwarder's permission to
// send it. So Crawlee must neither time that wait out nor retry the page once more. A "renewal" is a further run of the
// hooks, which only builds the request for a retry.
import { isRefusal } from "./attempt.js";
import { BLOCK_HEADER } from "./blocks.js";
import { isNetworkError } from "./browser.js";
import { mayHaveLogin } from "./cookies.js";
import type { Renewals } from "./crawlee-renewal.js";
import type { RobotsFiles } from "./crawlee-robots.js";
import { FATAL_REASONS, type Forwarder, LeaseError } from "./forwarder.js";
import { check } from "./options.js";

/** Ten days. Crawlee's own timers get this time, because they would count the wait for a turn. */
export const UNLIMITED_MS = 864_000_000;
/** A page that still waits when its run ends fails with this error, and goes back into the queue. */
export const RUN_ENDED = new Error("the crawler has stopped while this page was waiting for a proxy");
/** Stands for the status of a request that has no response yet. */
const NAVIGATING = 0;

/** What we know about a request that we retry ourselves. */
interface OwnRetries {
  /** NAVIGATING, or else the status of the refusal that has outlasted our retries. */
  status: number;
  /** The request's `loadedUrl` at that time. */
  loadedUrl?: string;
}

// These types have the parts of Crawlee 3 and 4 that the hooks use.
export interface Context {
  request: {
    id: string;
    url: string;
    loadedUrl?: string;
    method: string;
    noRetry: boolean;
    retryCount: number;
    skipNavigation: boolean;
    state?: unknown;
  };
  response?: {
    statusCode?: number;
    status?: number | (() => number);
    headers?: object;
    block?: string;
    redirected?: boolean;
    redirectUrls?: unknown[];
  };
  session?: {
    id: string;
    cookieJar?: object;
    isUsable(): boolean;
    getCookieString?(url: string): string | Promise<string>;
  };
  proxyInfo?: object;
  gotoOptions?: { timeout?: unknown };
  extendTimeout?(seconds: number): void;
}
type Hook = (context: Context, options?: { timeout?: unknown }) => unknown;
export interface Hooks {
  preNavigationHooks?: Hook[];
  postNavigationHooks?: Hook[];
  errorHandler?(context: Context, error: Error): unknown;
}

function outcomeOf({ response }: Context): { status: number; isBlock: boolean } {
  if (!response) return { status: 0, isBlock: false };
  // The status is a method in browsers, `statusCode` in got, and `status` in fetch.
  const status = typeof response.status === "function" ? response.status() : (response.status ?? response.statusCode);
  const headers = response.headers instanceof Headers ? Object.fromEntries(response.headers) : response.headers;
  const hasBlockHeader = headers && BLOCK_HEADER in headers;
  return { status: status ?? 0, isBlock: Boolean(response.block || hasBlockHeader) };
}

/** Describes the forwarder as Crawlee describes the proxy of a `ProxyConfiguration`. */
export function proxyInfoOf(forwarder: Forwarder, { session }: Context): object {
  const { hostname, port } = new URL(forwarder.origin);
  const { user: username, password } = forwarder;
  return { url: forwarder.proxyUrl(username), hostname, port, username, password, sessionId: session?.id };
}

/** Whether an error would fail every page, and so has to end the crawl. */
function endsCrawl(error: Error, hasHadResponse: boolean): boolean {
  if (!(error instanceof LeaseError)) return false;
  // A refused lease ends the crawl only before the first response, when the pool or the permission must be wrong.
  // Later, it more likely means that one host is not allowed.
  if (error.reason === "LeaseRefused") return !hasHadResponse;
  return FATAL_REASONS.includes(error.reason);
}

/** Whether this error means that we have given the page up, and comes neither from the handler nor from the browser. */
function isGivenUp(context: Context, error: Error, retries: OwnRetries): boolean {
  // Crawlee 3 sets loadedUrl once it has accepted the status, so a later error is one of the program's handler.
  if (retries.loadedUrl !== context.request.loadedUrl) return false;
  if (!("page" in context)) return true;
  // A browser may also have crashed, or waited too long for an image.
  const isOurs = error instanceof LeaseError || error instanceof DOMException;
  const wasRefused = retries.status !== NAVIGATING;
  return isOurs || wasRefused || isNetworkError(error);
}

/**
 * Whether Crawlee should retry a page that we have given up. That can help only if it sends another request than we
 * did, because the program's errorHandler changes it, or because Crawlee has dropped a session with its cookies.
 */
async function deservesRetry({ request, response, session }: Context, status: number, error: Error, given: Hooks) {
  const wasRedirected = response?.redirected || response?.redirectUrls?.length;
  const wasRejectedAtOnce = !wasRedirected && [403, 429].includes(status);
  const mayHaveHadEffect = /^(POST|PATCH)$/.test(request.method) && !wasRejectedAtOnce;
  if (mayHaveHadEffect || error instanceof LeaseError) return false;
  if (given.errorHandler) return true;
  if (!session || session.isUsable()) return false;
  return mayHaveLogin(session.cookieJar, { cookie: (await session.getCookieString?.(request.url)) ?? "" });
}

/** Gives each attempt the navigation's timeout, and keeps Crawlee from repeating our retries. */
export function hooks(given: Hooks, timeoutMs: number, renewals: Renewals, robots?: RobotsFiles): Hooks {
  /** The requests that are navigating, with the status NAVIGATING, and those that were refused. */
  const retriedByUs = new WeakMap<object, OwnRetries>();
  const mark = ({ request }: Context, status: number) => {
    retriedByUs.set(request, { status, loadedUrl: request.loadedUrl });
  };
  /** The requests whose hooks are running again for a renewal. A request stays in this set if one of them throws. */
  const interrupted = new WeakSet<object>();
  let hasHadResponse = false;
  /** Sets the timeouts, and checks robots.txt unless this is a renewal. */
  const beforeProgramsHooks: Hook = (context, options = "page" in context ? context.gotoOptions : undefined) => {
    const isBrowser = "page" in context;
    // Crawlee would send the payload only with the first attempt.
    check(
      !isBrowser || context.request.method === "GET",
      "a browser can only retry GET. Use sendRequest for the others",
    );
    context.extendTimeout?.(UNLIMITED_MS / 1000);
    if (options) {
      // A browser gets one more millisecond, because Crawlee 4 replaces a timeout that equals its own.
      options.timeout = isBrowser ? timeoutMs + 1 : { request: timeoutMs };
      Object.assign(options, renewals.mark(context));
    }
    if (!renewals.isRenewal(context)) return robots?.beforeRequest(context.request);
    // If a hook of the program fails now, Crawlee retries the page as usual.
    if (retriedByUs.get(context.request)?.status === NAVIGATING) interrupted.add(context.request);
    return undefined;
  };
  /** Records that the program's hooks have passed, so that a later error comes from our own attempts. */
  const beforeNavigation: Hook = (context) => {
    if (renewals.isRenewal(context)) interrupted.delete(context.request);
    else mark(context, NAVIGATING);
  };
  /** Records that the navigation has got a response. */
  const afterNavigation: Hook = (context) => {
    const { status, isBlock } = outcomeOf(context);
    retriedByUs.delete(context.request);
    hasHadResponse = true;
    return isBlock ? undefined : robots?.afterResponse(context.request, status);
  };
  /** Records a refusal that has outlasted our retries. */
  const afterProgramsHooks: Hook = (context) => {
    const { status, isBlock } = outcomeOf(context);
    // Crawlee itself fails a page with a status such as 401 or 999, and would queue it again.
    if (isRefusal(status) || (isBlock && status >= 400)) mark(context, status);
  };
  return {
    preNavigationHooks: [beforeProgramsHooks, ...(given.preNavigationHooks ?? []), beforeNavigation],
    postNavigationHooks: [afterNavigation, ...(given.postNavigationHooks ?? []), afterProgramsHooks],
    async errorHandler(context, error) {
      if (error === RUN_ENDED) return;
      if (endsCrawl(error, hasHadResponse)) throw error;
      const { request } = context;
      const retries = retriedByUs.get(request);
      const hasHookFailed = interrupted.has(request);
      retriedByUs.delete(request);
      interrupted.delete(request);
      if (retries && !hasHookFailed && isGivenUp(context, error, retries)) {
        const mayRetry = await deservesRetry(context, retries.status, error, given);
        if (!mayRetry) request.noRetry = true;
      }
      return given.errorHandler?.(context, error);
    },
  };
}
