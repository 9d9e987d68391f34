// The adapter for `fetch`. It sends each request with undici, through the forwarder.
//
// The loop in turns.ts gets a "turn" for each request, which is the forwarder's permission to send it, and retries. A
// turn has a proxy user name that leads to its exit, so each user name gets its own pool of connections.
import { type ConnectionOptions, createSecureContext } from "node:tls";
import * as undici from "undici";
import type { Reply } from "./attempt.js";
import { withoutIdentity } from "./control-request.js";
import { warn } from "./crawl-log.js";
import { anySignal, timerMs } from "./deadline.js";
import { checkIntegrity, fetchLocally, headersOf, nextRequest } from "./fetch-standard.js";
import { LeaseError } from "./forwarder.js";
import { check, type LeaseOptions } from "./options.js";
import type { Sender } from "./page-state.js";
import { hostPlaces } from "./places.js";
import type { HttpRequest } from "./redirects.js";
import { toResponse } from "./response.js";
import { Turns } from "./turns.js";

/** The time without a request after which a pool of connections is closed. */
const IDLE_MS = 5000;
/** A body of these types need never end, so it is always streamed. */
const ENDLESS = /^(text\/event-stream|multipart\/x-mixed-replace)/i;
/** The log names the option `stream` when a body reaches LARGE_BODY_BYTES, or has been arriving for SLOW_BODY_MS. */
const LARGE_BODY_BYTES = 100 * 2 ** 20;
const SLOW_BODY_MS = 30_000;
/** Turns HTTP/2 off. With it, undici 8 would repeat some requests by itself, and so without a turn. */
const HTTP_1 = { allowH2: false };
/** The codes with which undici rejects a request before it sends anything. */
const INVALID_REQUEST = /^UND_ERR_(INVALID_ARG|NOT_SUPPORTED|REQ_CONTENT_LENGTH_MISMATCH)$/;

export interface FetchOptions extends LeaseOptions {
  /** How many requests to one host run at a time. The default is 16. */
  concurrency?: number;
  /** After how many seconds without data an attempt fails. The default is 60. */
  timeout?: number;
  /** Options for the TLS connections to sites, such as `ca`. */
  tls?: ConnectionOptions;
}

export interface FetchInit extends RequestInit {
  /** Returns a good response before its body has come. Use it for large downloads. */
  stream?: boolean;
}

function isInvalidRequest(error: unknown): boolean {
  const { code, message } = (error as { cause?: NodeJS.ErrnoException }).cause ?? {};
  // The Fetch standard forbids ports such as 25, and undici has no code for that.
  return INVALID_REQUEST.test(`${code}`) || message === "bad port";
}

/** Combines the arguments of `fetch` into one request, without their signal. */
function parseArguments(input: string | URL | Request, init: FetchInit): Request {
  // The classes of undici and those of Node.js do not recognise each other.
  const isUndici = input instanceof undici.Request || init.body instanceof undici.FormData;
  const RequestClass = isUndici ? (undici.Request as typeof Request) : Request;
  // The referrer is copied, because the constructor resets it if it gets any options.
  const { referrer, referrerPolicy } = input as Request;
  return new RequestClass(input, { referrer, referrerPolicy, ...init, signal: null });
}

/** Returns a `fetch` that sends every request through a leased proxy. It does not have to be closed. */
export function leaseFetch({ concurrency = 16, timeout = 60, tls = {}, ...options }: FetchOptions = {}) {
  check("compose" in undici.Dispatcher.prototype, "this version of undici is too old. Install undici 6.21, 7 or 8");
  check(concurrency >= 1, "concurrency must be a number, 1 or more");
  check(timeout > 0 && Number.isFinite(timeout), "timeout must be a number of seconds above 0");
  const turns = new Turns<HttpRequest>(options);
  const { forwarder } = turns;
  const newPlace = hostPlaces(concurrency);
  const timeouts = { headersTimeout: timerMs(timeout), bodyTimeout: timerMs(timeout) };
  // The forwarder's --connect-timeout may be too long to leave time for another proxy before the deadline.
  const tunnelTimeout = options.deadline ? timeouts.headersTimeout : undefined;
  const pageTls = { secureContext: createSecureContext(tls), ...tls };
  const anonymous = withoutIdentity(tls);
  const controlTls = anonymous === tls ? pageTls : { ...anonymous, secureContext: createSecureContext(anonymous) };
  const pools = new Map<string, { pool: undici.Dispatcher; idle: NodeJS.Timeout }>();
  /** Whether the user has been told of the option `stream`. */
  let hasNamedStream = false;

  /** Reads a whole body into memory, and warns once if a body is large or slow. */
  async function readBody({ body, url }: undici.Response): Promise<Buffer> {
    const chunks: Uint8Array[] = [];
    const start = performance.now();
    let bytes = 0;
    for await (const chunk of body ?? []) {
      chunks.push(chunk);
      bytes += chunk.length;
      if (hasNamedStream) continue;
      const isLong = bytes >= LARGE_BODY_BYTES || performance.now() - start >= SLOW_BODY_MS;
      if (!isLong) continue;
      hasNamedStream = true;
      warn(
        `a long response of ${new URL(url).hostname} is held in memory until it ends. To read it as it arrives, call fetch(url, { stream: true }).`,
      );
    }
    return Buffer.concat(chunks);
  }

  /** Opens a pool of connections to one origin, through the forwarder with this user name. */
  function openPool(user: string, { protocol, origin, host, hostname, port }: URL, tls: ConnectionOptions) {
    // Plain HTTP is sent as ordinary proxy requests, because many proxies allow no tunnel to port 80.
    if (protocol === "http:") {
      return new undici.Pool(forwarder.origin, timeouts).compose((dispatch) => (request, handler) => {
        const given = Object.entries(request.headers as object).filter(
          ([name]) => !/^(host|proxy-authorization)$/i.test(name),
        );
        const headers = { ...Object.fromEntries(given), host, ...forwarder.authorization(user) };
        return dispatch({ ...request, origin: forwarder.origin, path: origin + request.path, headers }, handler);
      });
    }
    // Each pool has its own TLS sessions, because a resumed session would show the site that two exits belong together.
    const startTls = undici.buildConnector({ ...HTTP_1, ...tls });
    const connect: undici.buildConnector.connector = (target, done) =>
      forwarder
        .tunnel(user, `${hostname}:${port || 443}`, tunnelTimeout)
        .then((httpSocket) => startTls({ ...target, httpSocket }, done))
        .catch((error) => done(error, null));
    return new undici.Pool(origin, { ...timeouts, ...HTTP_1, connect });
  }

  /** Returns the pool for this user name and origin, and restarts the timer that closes it. */
  function poolFor(user: string, url: URL, tls: ConnectionOptions): undici.Dispatcher {
    const key = `${url.origin} ${user} ${tls === pageTls}`;
    const existing = pools.get(key);
    const pool = existing?.pool ?? openPool(user, url, tls);
    clearTimeout(existing?.idle);
    pools.set(key, { pool, idle: setTimeout(closePool, IDLE_MS, key).unref() });
    return pool;
  }

  /** A pool that is closed still finishes its requests. */
  function closePool(key: string): void {
    const open = pools.get(key);
    pools.delete(key);
    clearTimeout(open?.idle);
    void open?.pool.close();
  }

  /** Sends one request without following redirects, and reads the body unless it is streamed. */
  async function send(
    { url, ...request }: HttpRequest,
    user: string,
    init: FetchInit,
    tls: ConnectionOptions = pageTls,
  ): Promise<Reply<undici.Response>> {
    const dispatcher = poolFor(user, new URL(url), tls);
    const value = await undici
      .fetch(url, { ...(init as object), ...request, dispatcher, redirect: "manual", integrity: "" })
      .catch((error) => {
        throw error?.cause instanceof LeaseError ? error.cause : error;
      });
    const headers = Object.fromEntries(value.headers);
    const reply = { url, status: value.status, headers, setCookies: value.headers.getSetCookie(), value };
    const isStream = !init.integrity && (init.stream ?? ENDLESS.test(`${reply.headers["content-type"]}`));
    if (isStream && value.ok && !turns.findBlock(reply)) return { ...reply, discard: () => value.body?.cancel() };
    return { ...reply, body: await readBody(value) };
  }

  return async function fetch(input: string | URL | Request, options?: FetchInit): Promise<Response> {
    const init = options ?? {};
    check(!init.dispatcher, "leave out dispatcher, because every request goes through the forwarder");
    const given = parseArguments(input, init);
    const callersSignal = init.signal ?? (input as Request).signal;
    // Each request gets a signal of its own that follows the caller's. Thousands of requests may share that one, and
    // Node.js would warn about the number of its listeners.
    const signal = callersSignal ? AbortSignal.any([callersSignal]) : undefined;
    if (!/^https?:/.test(given.url)) return fetchLocally(given, signal);
    const { referrer, referrerPolicy } = input as Request;
    const { cache, credentials, integrity, mode } = given;
    const settings = { referrer, referrerPolicy, ...init, cache, credentials, integrity, mode, signal: callersSignal };
    const place = newPlace();
    const sender: Sender<HttpRequest, undici.Response> = {
      send: (request, user, _exit, deadline) =>
        send(request, user, { ...settings, signal: anySignal(callersSignal, deadline) }),
      sendControl: (control, _failed, user, deadline) =>
        send(control, user, { signal: anySignal(callersSignal, deadline) }, controlTls),
      // The vendor may limit the connections of an account, so the idle ones make room.
      afterFailure: ({ error }) => {
        if (error instanceof LeaseError && error.reason === "ProxyAuthFailed") [...pools.keys()].forEach(closePool);
      },
      isLocal: isInvalidRequest,
      jar: "Program",
      follow: (chain, reply) => nextRequest(chain, reply, given.redirect),
      signal,
      place,
    };
    const body = given.body ? Buffer.from(await given.arrayBuffer()) : undefined;
    const request = { url: given.url, method: given.method, headers: headersOf(given, init.headers), body };
    const reply = await turns.load(request, sender).finally(place.leave);
    if (integrity) await checkIntegrity(reply.body ?? "", integrity);
    return toResponse(reply, reply.chain.length > 1);
  };
}
