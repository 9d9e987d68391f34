// The wrapper for the HTTP client of Crawlee 3, which has the options and responses of the library got. Crawlee calls
// its `stream` for navigations, and its `sendRequest` for the requests of a handler. Both lead to `load`.
//
// That builds a `Sender` for the loop in turns.ts, which gets a "turn" from the forwarder before each request, and
// retries. A `Place` is a page's share of the crawler's concurrency, which it gives up while it waits.
//
// The retry of a navigation needs a fresh request, which is called a "renewal". `renew` lets Crawlee run the navigation
// again (crawlee-renewal.ts), so Crawlee calls our `stream` a second time. That call sends nothing: it hands its
// request back to `renew`, and ends the navigation by throwing `TAKEN`.
import { buffer } from "node:stream/consumers";
import type { Reply } from "./attempt.js";
import { needsBody } from "./blocks.js";
import { type ControlRequest, withoutIdentity } from "./control-request.js";
import { noteCookiesOfRefusal, withCookieHeader } from "./cookies.js";
import { type Crawl, isDownload } from "./crawlee-http.js";
import { ORIGIN, TAKEN } from "./crawlee-renewal.js";
import { anySignal } from "./deadline.js";
import type { Forwarder } from "./forwarder.js";
import {
  type GotError,
  type GotRequest,
  type GotResponse,
  isInvalidRequest,
  isStreamed,
  nextRequest,
  parseBody,
  sentHeadersOf,
  unreadStream,
  withBufferedBody,
} from "./got.js";
import type { LeaseOptions } from "./options.js";
import type { Sender } from "./page-state.js";
import { proxyCheck } from "./proxy-probe.js";
import { Turns } from "./turns.js";

/** Crawlee's own timeout for `sendRequest`, which does not depend on the timeout for navigations. */
const SEND_REQUEST_MS = 60_000;

type OnRedirect = (response: GotResponse, next: object) => void;
export type Client3 = Record<"stream" | "sendRequest", (request: object) => Promise<GotResponse>>;

/** Who has a cookie jar that can send back the cookies of a refusal. */
type JarOwner = Sender<GotRequest, GotResponse>["jar"];

/** How Crawlee 3 has asked for a page. */
interface Call {
  /** Whether it has called `stream`, as it does for navigations, and not `sendRequest`. */
  isStream: boolean;
  jarOwner?: JarOwner;
  onRedirect?: OnRedirect;
}

/** What all attempts at one page share. */
interface Loading extends Call {
  signal?: AbortSignal;
  /** With the option throwHttpErrors, got throws for each refusal. Only the error of the last one reaches the program. */
  httpErrors: WeakMap<GotResponse, Error>;
}

/**
 * The jars of the sessions that keep the cookies of their navigations. A handler's `sendRequest` comes with a jar too,
 * but that is another object, which is not in this set. Crawlee's client for got ignores it, and so do we.
 */
const sessionJars = new WeakSet<object>();

function sessionJarOf({ cookieJar }: GotRequest): GotRequest["cookieJar"] {
  return cookieJar && sessionJars.has(cookieJar) ? cookieJar : undefined;
}

/**
 * Stores the cookies of a refusal in the session's jar. Crawlee gives got no jar, and stores only the cookies of the
 * responses that it accepts.
 */
async function keepCookies(request: GotRequest, { setCookies = [] }: Reply<unknown>): Promise<void> {
  const jar = sessionJarOf(request);
  if (!jar) return;
  noteCookiesOfRefusal(jar, request.headers, setCookies);
  // Crawlee too ignores a cookie that is not valid.
  await Promise.allSettled(setCookies.map(async (line) => jar.setCookie(line, request.url)));
}

/**
 * Gives a control request those options of the failed one that make it look like the same client. Any other option of
 * got may add a login, a query or a body.
 */
function likeFailed(control: ControlRequest, failed: GotRequest): GotRequest {
  const { headerGeneratorOptions, http2, https, insecureHTTPParser, sessionToken, useHeaderGenerator } = failed;
  const options = { headerGeneratorOptions, http2, insecureHTTPParser, sessionToken, useHeaderGenerator };
  const given = Object.entries(options).filter(([, value]) => value !== undefined);
  return { ...Object.fromEntries(given), ...control, https: withoutIdentity(https ?? {}) };
}

/** Wraps the client of Crawlee 3, which has the options and responses of got. */
export function wrapClient3(client: Client3, options: LeaseOptions, crawl: Crawl, forwarder: Forwarder) {
  const { timeoutMs, isBrowser, newPlace } = crawl;
  const turns = new Turns<GotRequest>(options, forwarder);
  const checkOf = (method: keyof Client3) =>
    proxyCheck(client, async (url, proxyUrl, signal) =>
      client[method]({ url, method: "GET", headers: {}, proxyUrl, signal }),
    );
  const checkStream = checkOf("stream");
  const checkSend = checkOf("sendRequest");

  /**
   * Returns the request for a retry, with the present cookies and headers. The hooks of got need no help, because they
   * run for each attempt.
   */
  async function renew(request: GotRequest): Promise<GotRequest> {
    const origin = request[ORIGIN];
    if (origin) {
      const renewed = await crawl.renewals.renew(origin);
      // A stream that the first attempt has read cannot be read again.
      return withBufferedBody(isStreamed(renewed.body) && request.body ? { ...renewed, body: request.body } : renewed);
    }
    // This is how Crawlee adds its cookies to the hop of a redirect.
    const cookie = await sessionJarOf(request)?.getCookieString(request.url);
    return cookie ? { ...request, headers: withCookieHeader(request.headers, cookie) } : request;
  }

  /** Whether the program gets a stream before its body has come. */
  function staysUnread(reply: Reply<unknown>, { onRedirect }: Call): boolean {
    if (isDownload(reply)) return true;
    // Crawlee passes `onRedirect` with every navigation, but not when FileDownload gets a stream for its streamHandler.
    const isForStreamHandler = !onRedirect;
    if (!isForStreamHandler) return false;
    const bodyMayShowBan = crawl.hasRule || reply.status >= 300 || needsBody(reply);
    return !bodyMayShowBan;
  }

  /** Sends one request through the exit of this user name, without following redirects. */
  async function sendOnce(
    loading: Loading,
    request: GotRequest,
    user: string,
    deadline?: AbortSignal,
  ): Promise<Reply<GotResponse>> {
    const { isStream, httpErrors } = loading;
    const gotOptions = {
      throwHttpErrors: false,
      ...request,
      proxyUrl: forwarder.proxyUrl(user),
      followRedirect: false,
      isStream,
      responseType: request.responseType === "buffer" ? "buffer" : "text",
      timeout: { request: isStream ? timeoutMs : Math.max(timeoutMs, SEND_REQUEST_MS), ...request.timeout },
      signal: anySignal(loading.signal, deadline),
    };
    const sending = isStream ? client.stream(gotOptions) : client.sendRequest(gotOptions);
    const value = await sending.catch((error: GotError) => {
      if (error.name !== "HTTPError" || !error.response) throw error;
      httpErrors.set(error.response, error);
      return error.response;
    });
    const setCookies = [value.headers["set-cookie"] ?? []].flat();
    const { statusCode: status, headers } = value;
    const reply = { url: request.url, status, headers, setCookies, sentHeaders: sentHeadersOf(value), value };
    if (!isStream || httpErrors.has(value)) return { ...reply, body: value.body };
    if (staysUnread(reply, loading) && !turns.findBlock(reply))
      return { ...reply, discard: () => value.stream.destroy() };
    return { ...reply, body: await buffer(value.stream) };
  }

  /** Loads a page with all its attempts and redirects, and returns it as got would. */
  async function load({ signal, ...given }: GotRequest, call: Call) {
    const { isStream, jarOwner, onRedirect } = call;
    const httpErrors = new WeakMap<GotResponse, Error>();
    const loading = { ...call, signal, httpErrors };
    const checkProxy = ({ url }: GotRequest) => (isStream ? checkStream : checkSend)(new URL(url).protocol);
    const follow = async (chain: GotRequest[], reply: Reply<GotResponse>) => {
      const next = await nextRequest(chain, reply, (planned, response) => onRedirect?.(response, planned));
      if (next) await checkProxy(next);
      return next;
    };
    // The end of the run stops only the waiting, so that a request that is under way still reaches its handler.
    const stop = signal ? AbortSignal.any([signal, crawl.runEnd.signal]) : crawl.runEnd.signal;
    const request = await withBufferedBody(given);
    await checkProxy(request);
    // Only navigations are streams. A handler keeps its place, so that no more handlers run than Crawlee allows.
    const place = isStream ? newPlace() : undefined;
    const sender: Sender<GotRequest, GotResponse> = {
      send: (attempted, user, _exit, deadline) => sendOnce(loading, attempted, user, deadline),
      sendControl: (control, failed, user, deadline) => sendOnce(loading, likeFailed(control, failed), user, deadline),
      follow,
      jar: jarOwner,
      renew,
      keepCookies,
      signsAgain: (attempted) => Boolean(attempted[ORIGIN]),
      signal: stop,
      place,
      isOfCrawler: true,
      isLocal: isInvalidRequest,
    };
    const { value, chain, body, download } = await turns.load(request, sender);
    const [requestUrl, ...redirectUrls] = chain.map(({ url }) => new URL(url));
    Object.assign(value, { requestUrl, redirectUrls });
    parseBody(value, request);
    if (httpErrors.has(value)) throw httpErrors.get(value);
    if (isStream)
      value.stream = Object.assign(unreadStream(value.stream, body, download), { requestUrl, redirectUrls });
    return value;
  }

  return {
    checkProxy: isBrowser ? checkSend : checkStream,
    async getFile(url: string) {
      const request = { url, method: "GET", headers: {}, timeout: { request: timeoutMs } };
      const { statusCode, headers, body } = await load(request, { isStream: false }).catch((error: GotError) => {
        // A loop returns its last redirect, which for robots.txt means that there is no file.
        if (error.name === "MaxRedirectsError" && error.response) return error.response;
        throw error;
      });
      return { url, status: statusCode, headers, text: `${body}` };
    },
    async stream(request: GotRequest, onRedirect?: OnRedirect) {
      // If Crawlee has only built this request for a retry, it is handed to `renew` instead of being sent.
      const take = request[ORIGIN]?.take;
      if (take) {
        take(request);
        throw TAKEN;
      }
      if (request.cookieJar) sessionJars.add(request.cookieJar);
      const jarOwner = request.cookieJar ? "Library" : undefined;
      return load(request, { isStream: true, jarOwner, onRedirect }).catch((cause: GotError) => {
        // Crawlee would put the time of its own timer into this sentence, and we have set that to days.
        if (cause.name !== "TimeoutError" || cause.code !== "ETIMEDOUT") throw cause;
        throw new Error(`request timed out after ${(request.timeout?.request ?? timeoutMs) / 1000} seconds.`, {
          cause,
        });
      });
    },
    // Crawlee's client for got ignores the jar of `sendRequest`, so only the program can send a cookie back.
    sendRequest: (request: GotRequest) => load(request, { isStream: false, jarOwner: "Program" }),
  };
}
