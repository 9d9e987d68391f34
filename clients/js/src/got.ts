// Does what the HTTP library got would do by itself: it follows redirects, parses JSON and provides streams.
//
// Crawlee 3 uses the options, responses and errors of got. We call got once for each attempt and each redirect, with
// these features switched off. So this file has to imitate them exactly.
import { PassThrough, Readable, Stream } from "node:stream";
import { buffer } from "node:stream/consumers";
import type { Reply } from "./attempt.js";
import { ORIGIN, type Origin } from "./crawlee-renewal.js";
import type { Download } from "./download.js";
import { type HttpRequest, locationOf, MAX_REDIRECTS, redirected } from "./redirects.js";

/** What a stream of got says about its request, besides the properties that Crawlee adds. */
const STREAM_PROPERTIES = [
  "downloadProgress",
  "uploadProgress",
  "ip",
  "isFromCache",
  "options",
  "response",
  "retryCount",
  "socket",
  "timings",
];

/** The download behind each stream whose body is still arriving. */
export const downloads = new WeakMap<object, Download>();

export interface GotRequest extends HttpRequest {
  /** Where in Crawlee the request was built, so that a retry can build it again. A redirect's request has none. */
  [ORIGIN]?: Origin;
  cookieJar?: { getCookieString(url: string): Promise<string>; setCookie(line: string, url: string): Promise<unknown> };
  followRedirect?: boolean | ((response: GotResponse) => boolean);
  hooks?: { beforeRedirect?: OnRedirect[] };
  headerGeneratorOptions?: object;
  http2?: boolean;
  https?: object;
  insecureHTTPParser?: boolean;
  maxRedirects?: number;
  methodRewriting?: boolean;
  parseJson?(text: string): unknown;
  responseType?: string;
  /** Requests with the same token get the same browser headers. */
  sessionToken?: object;
  signal?: AbortSignal;
  timeout?: { request?: number };
  useHeaderGenerator?: boolean;
}

export interface GotResponse {
  url: string;
  statusCode: number;
  headers: Reply<unknown>["headers"];
  stream: Readable & { options?: SentOptions };
  request?: { options?: SentOptions };
  body: Buffer | string;
}

/** The options with which got has sent a request, after its hooks. */
type SentOptions = { headers: Record<string, string>; username?: string };

export type GotError = Error & { code?: string; response?: GotResponse };
type OnRedirect = (next: object, response: GotResponse) => unknown;

/** Whether an upload can be read only once. */
export function isStreamed(upload: unknown): boolean {
  const body = Object(upload);
  return Boolean(body[Symbol.asyncIterator] || body.next) || body instanceof Stream;
}

/** Reads an upload that is a stream into memory, so that a retry can send it again. */
export async function withBufferedBody(given: GotRequest): Promise<GotRequest> {
  const request = { ...given, url: `${given.url}`, method: given.method?.toUpperCase() ?? "GET" };
  const body = Object(given.body);
  // A form of the package form-data names its own content type, and can only be piped.
  request.headers = { ...body.getHeaders?.(), ...given.headers };
  if (body[Symbol.asyncIterator] || body.next) request.body = await buffer(body);
  else if (body instanceof Stream) {
    const copy = new PassThrough();
    request.body = await buffer(body.on("error", (error) => copy.destroy(error)).pipe(copy));
  }
  return request;
}

/** Returns the headers that got has sent. Node.js turns a user name into a further one, whose value we do not need. */
export function sentHeadersOf({ stream, request }: GotResponse): Record<string, string> | undefined {
  const options = stream?.options ?? request?.options;
  return options?.username ? { ...options.headers, authorization: "Basic" } : options?.headers;
}

/** Whether got has rejected the options before it sent anything. */
export function isInvalidRequest({ code, cause, message }: GotError): boolean {
  return code === "ERR_GOT_REQUEST_ERROR" && (cause instanceof TypeError || message.startsWith("Unexpected option"));
}

/** Returns the request that follows a redirect, after the program's hooks and `onRedirect` have adjusted it. */
export async function nextRequest(chain: GotRequest[], reply: Reply<GotResponse>, onRedirect: OnRedirect) {
  const request = chain.at(-1) as GotRequest;
  const { status, value: response } = reply;
  const { followRedirect = true, maxRedirects = MAX_REDIRECTS, methodRewriting, hooks } = request;
  const url = followRedirect && locationOf(reply);
  if (!url) return undefined;
  const isAllowed = followRedirect === true || followRedirect(response);
  if (!isAllowed) return undefined;
  if (chain.length > maxRedirects) {
    const error = new TypeError(`Redirected ${maxRedirects} times. Aborting.`);
    throw Object.assign(error, { name: "MaxRedirectsError", code: "ERR_TOO_MANY_REDIRECTS", response });
  }
  const from = new URL(request.url);
  const isDowngrade = from.protocol === "https:" && url.protocol === "http:";
  const keepsCredentials = url.host === from.host && !isDowngrade;
  if (keepsCredentials) Object.assign(url, { username: from.username, password: from.password });
  // By default, got would repeat a POST after a 301 or a 302 too, although the site may have carried it out.
  const next = { ...redirected(request, status, url, { rewritesMethod: methodRewriting, keepsCredentials }), url };
  next.headers = inLowerCase(next.headers);
  // Plain Crawlee also replaces the Referer at each redirect.
  delete next.headers.referer;
  if (!isDowngrade) {
    const path = url.origin === from.origin ? from.pathname + from.search : "";
    next.headers.referer = from.origin + path;
  }
  for (const hook of [...(hooks?.beforeRedirect ?? []), onRedirect]) await hook(next, response);
  return { ...next, url: `${next.url}`, headers: inLowerCase(next.headers), [ORIGIN]: undefined };
}

function inLowerCase(headers: HttpRequest["headers"]): HttpRequest["headers"] {
  return Object.fromEntries(Object.entries(headers).map(([name, value]) => [name.toLowerCase(), value]));
}

/** Replaces the body with its JSON value, if the program has asked for that. An error page may stay text. */
export function parseBody(response: GotResponse, { responseType, parseJson = JSON.parse }: GotRequest): void {
  try {
    if (responseType === "json" && response.body) Object.assign(response, { body: parseJson(`${response.body}`) });
  } catch (cause) {
    if (response.statusCode >= 300) return;
    const error = new SyntaxError(`${(cause as Error).message} in "${response.url}"`, { cause });
    throw Object.assign(error, { name: "ParseError", code: "ERR_BODY_PARSE_FAILURE", response });
  }
}

/**
 * Returns a stream that replaces got's `source`. It yields `body` if we have already read the source. An error is held
 * back until somebody reads the stream. Otherwise Crawlee would wait for ever for a download that has broken off
 * while we were reporting its response to the forwarder.
 */
export function unreadStream(source: Readable, body?: Buffer | string, download?: Download): Readable {
  let content = source;
  if (body !== undefined) content = Readable.from(body.length ? [body] : []);
  const chunks = content[Symbol.asyncIterator]();
  const stream = new Readable({
    read() {
      download?.noteBytes();
      chunks
        .next()
        .then(({ done, value }) => this.push(done ? null : value))
        .catch((error) => this.destroy(error));
    },
    destroy(error, done) {
      download?.end();
      if (!source.readableEnded) source.destroy();
      done(error);
    },
  });
  if (download) downloads.set(stream, download);
  source.on("downloadProgress", (progress) => stream.emit("downloadProgress", progress));
  for (const name of STREAM_PROPERTIES) Object.defineProperty(stream, name, { get: () => Reflect.get(source, name) });
  return stream;
}
