// Wrappers for the HTTP clients of Crawlee. The client itself still sends the requests, and makes them look like a browser's.
import { Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { check, type LeaseOptions, type SiteResponse } from "./options.js";
import type { Place } from "./places.js";
import { proxyCheck } from "./proxy-probe.js";
import { type HttpRequest, MAX_REDIRECTS, redirected } from "./redirects.js";
import { toResponse } from "./response.js";
import { type Reply, resultOf, Turns } from "./turns.js";

type Request3 = HttpRequest & { signal?: AbortSignal; followRedirect?: unknown; responseType?: string };
type Response3 = { statusCode: number; headers: Reply<unknown>["headers"]; stream: Readable; body: Buffer | string };
type OnRedirect = (response: Response3, next: Request3) => void;
export type Client3 = Record<"stream" | "sendRequest", (request: object) => Promise<Response3>>;

type Options4 = { proxyUrl?: string; signal?: AbortSignal; timeoutMillis?: number; ignoreTlsErrors?: boolean };
export type Client4 = { sendRequest(request: Request, options?: Options4): Promise<Response> };

/** What the wrappers offer besides the methods of their client. */
export interface LeasedClient {
  /** Fails unless the client uses a proxy for one of these protocols. */
  checkProxy(...protocols: string[]): Promise<void>;
  /** Loads a text file that the crawler itself needs. */
  getFile(url: string, ignoreTlsErrors: boolean): Promise<SiteResponse>;
}

/** Crawlee cancels the download of a file that it cannot parse, so such a file is not read before the report. */
function isDownload({ status, headers }: Reply<unknown>): boolean {
  return status < 300 && !/text|xml|json/i.test(`${headers["content-type"] ?? "text"}`);
}

/** The user has told Crawlee that they want the responses with these statuses, so the table of blocks is not asked. */
export function exceptStatuses(rule: LeaseOptions["rule"], statuses: number[] = []): LeaseOptions["rule"] {
  if (!statuses.length) return rule;
  return (response) => rule?.(response) || (statuses.includes(response.status) && resultOf(response.status));
}

export function wrapClient3(
  client: Client3,
  options: LeaseOptions,
  timeoutMs: number,
  isBrowser: boolean,
  newPlace: () => Place | undefined,
) {
  const turns = new Turns<Request3>(options);
  const checkOf = (method: keyof Client3) =>
    proxyCheck(client, async (url, proxyUrl, signal) =>
      client[method]({ url, method: "GET", headers: {}, proxyUrl, signal }),
    );
  const [checkStream, checkSend] = [checkOf("stream"), checkOf("sendRequest")];

  async function load({ signal, ...given }: Request3, isStream: boolean, onRedirect?: OnRedirect) {
    check(!(given.body instanceof Readable), "body must be a string or a Buffer, because a stream cannot be retried");
    const send = async (request: Request3, user: string): Promise<Reply<Response3>> => {
      const fixed = { proxyUrl: turns.forwarder.proxyUrl(user), followRedirect: false, throwHttpErrors: false };
      const responseType = request.responseType === "buffer" ? "buffer" : "text";
      const sent = { timeout: { request: timeoutMs }, ...request, ...fixed, responseType, isStream, signal };
      const value = await (isStream ? client.stream(sent) : client.sendRequest(sent));
      const reply = { url: request.url, status: value.statusCode, headers: value.headers, value };
      if (isStream && isDownload(reply) && !turns.findBlock(reply))
        return { ...reply, discard: () => value.stream.destroy() };
      return { ...reply, body: isStream ? await buffer(value.stream) : value.body };
    };
    const method = given.method?.toUpperCase() ?? "GET";
    const request: Request3 = { ...given, url: `${given.url}`, method, headers: given.headers ?? {} };
    const checkProxy = ({ url }: Request3) => (isStream ? checkStream : checkSend)(new URL(url).protocol);
    const follow = async (chain: Request3[], reply: Reply<Response3>) => {
      const { followRedirect: follows = true } = given;
      const next = (typeof follows === "function" ? follows(reply.value, chain) : follows) && redirected(chain, reply);
      if (!next) return undefined;
      onRedirect?.(reply.value, next);
      await checkProxy(next);
      return next;
    };
    await checkProxy(request);
    // Only navigations are streams. A handler keeps its place, so that no more handlers run than Crawlee allows.
    const place = isStream ? newPlace() : undefined;
    const { value, chain, body } = await turns.load(request, { send, follow, signal, place });
    return { ...value, redirectUrls: chain.slice(1).map(({ url }) => new URL(url)), body };
  }

  return {
    checkProxy: isBrowser ? checkSend : checkStream,
    async getFile(url: string) {
      // A loop returns its last redirect, which for robots.txt means that there is no file.
      const followRedirect = (_: unknown, chain: unknown[]) => chain.length <= MAX_REDIRECTS;
      const got = await load({ url, method: "GET", headers: {}, followRedirect }, false);
      return { url, status: got.statusCode, headers: got.headers, text: `${got.body}` };
    },
    async stream(request: Request3, onRedirect?: OnRedirect) {
      const { body, ...response } = await load(request, true, onRedirect);
      return body ? { ...response, stream: Readable.from([body], { objectMode: false }) } : response;
    },
    async sendRequest(request: Request3) {
      const response = await load(request, false);
      const isJson = response.statusCode < 300 || /json/.test(`${response.headers["content-type"]}`);
      if (request.responseType === "json" && response.body && isJson) response.body = JSON.parse(`${response.body}`);
      return response;
    },
  };
}

/** The clients of Crawlee 4 always follow redirects themselves, so these share one turn. */
export function wrapClient4(
  client: Client4,
  options: LeaseOptions,
  timeoutMillis: number,
  newPlace: () => Place | undefined,
): Client4 & LeasedClient {
  type Request4 = { url: string; method: string; request: Request; given: Options4 };
  const turns = new Turns<Request4>(options);
  const checkProxy = proxyCheck(client, async (url, proxyUrl, signal) =>
    client.sendRequest(new Request(url), { proxyUrl, signal }),
  );
  return {
    checkProxy,
    async getFile(url, ignoreTlsErrors) {
      const got = await this.sendRequest(new Request(url), { ignoreTlsErrors });
      return { url, status: got.status, headers: Object.fromEntries(got.headers), text: await got.text() };
    },
    async sendRequest(request, { signal, ...given } = {}) {
      await checkProxy(new URL(request.url).protocol);
      const send = async ({ request, given }: Request4, user: string): Promise<Reply<Response>> => {
        const fixed = { proxyUrl: turns.forwarder.proxyUrl(user), timeoutMillis: given.timeoutMillis ?? timeoutMillis };
        const value = await client.sendRequest(request.clone(), { ...given, ...fixed, signal });
        const reply = { url: value.url, status: value.status, headers: Object.fromEntries(value.headers), value };
        if (isDownload(reply) && !turns.findBlock(reply)) return { ...reply, discard: () => value.body?.cancel() };
        return { ...reply, body: Buffer.from(await value.arrayBuffer()) };
      };
      const page = { url: request.url, method: request.method, request, given };
      // Only navigations have a signal, unless a handler passes its own.
      const place = signal && newPlace();
      const reply = await turns.load(page, { send, signal, place, followsRedirects: true });
      return reply.body ? toResponse(reply, reply.value.redirected) : reply.value;
    },
  };
}
