// A cache for the scripts, styles, fonts and images that Chromium loads. It intercepts requests with the DevTools
// protocol.
//
// Chromium's own cache does not help: contexts cannot share it, and Playwright turns it off if a proxy has a user name.
//
// Chromium pauses each request twice. Before it is sent, the cache serves a fresh file, or adds a header that asks the
// site whether an expired file has changed. Before the response is read, the cache stores it, or after a 304 serves the
// expired file.

const MAX_CACHE_BYTES = 128 * 2 ** 20;
const MAX_FILE_BYTES = MAX_CACHE_BYTES / 8;
/**
 * The kinds of files that are cached. HTML documents are not, because a cached one would not show that the exit works.
 */
const RESOURCE_TYPES = ["Script", "Stylesheet", "Font", "Image"];
/**
 * A file that names no lifetime stays fresh for this share of the time since its last change, as in browsers (RFC 9111,
 * section 4.2.2).
 */
const SHARE_OF_UNCHANGED_TIME = 0.1;
/** The headers that are not stored, because a stored body has been decompressed, and no other page may get a cookie. */
const DROPPED_HEADERS = /^(content-(encoding|length)|transfer-encoding|set-cookie)$/i;

// Headers have three shapes. The protocol uses the first two, and this file looks headers up only in the third.
/** An entry of a list of headers, as in paused responses and in our commands. */
type Header = { name: string; value: string };
/** Headers whose names may have any case, as in requests and in the events of the domain `Network`. */
type HeaderObject = Record<string, string>;
/** Headers by their names in lower case. */
type HeadersByName = Record<string, string | undefined>;

/** The fields that we read from the events of the DevTools domain `Network`. */
type Received = { requestId: string; headers: HeaderObject };

/** The event `Fetch.requestPaused` of the DevTools protocol. It comes before a request, and again before its response. */
interface Paused {
  requestId: string;
  /** The `requestId` of the request's other events. */
  networkId: string;
  request: { url: string; method: string; headers: HeaderObject };
  responseStatusCode?: number;
  responseErrorReason?: string;
  responseHeaders?: Header[];
}

/** A connection that speaks the DevTools protocol with one page. */
export interface DevTools {
  send(method: string, parameters: object): Promise<{ body: string; base64Encoded: boolean }>;
  on<Event>(name: string, listener: (event: Event) => unknown): unknown;
}

/** Puppeteer has the first method, and Playwright the second. */
interface ChromiumPage {
  createCDPSession?(): Promise<DevTools>;
  context(): { newCDPSession(page: unknown): Promise<DevTools> };
}

/** A response in the cache. */
interface CachedFile {
  headers: Header[];
  /** In Base64. */
  body: string;
  /** Until when the file is served without asking the site, in milliseconds since 1970. */
  freshUntil: number;
  /** The values of the request's headers on which the response depends. */
  variant: string;
}

/** What lets a paused request go on: a method of the DevTools domain `Fetch`, and its parameters. */
interface Command {
  method: "continueRequest" | "fulfillRequest";
  parameters?: object;
}

/** Lets the browser go on as if there were no cache. */
const CONTINUE: Command = { method: "continueRequest" };

/** What the cache knows about the requests of one page. */
interface Tab {
  tools: DevTools;
  /** Returns the exit that the page uses now. */
  exit(): string;
  /** The expired files for which a conditional request is on its way, by the ID of that request. */
  staleFiles: Map<string, CachedFile>;
  /** The network IDs of the requests whose response sets a cookie. */
  withCookie: Set<string>;
}

/** Keeps the scripts, styles, fonts and images that a site allows to be shared, separately for each exit. */
export class BrowserCache {
  /** The file that was used least recently comes first. */
  readonly #files = new Map<string, CachedFile>();
  #bytes = 0;

  /** Answers a page's requests from the files of its present exit. It fails for browsers other than Chromium. */
  async attach(browserPage: object, exit: () => string): Promise<DevTools> {
    const page = browserPage as ChromiumPage;
    const tools = await (page.createCDPSession?.() ?? page.context().newCDPSession(page));
    const tab: Tab = { tools, exit, staleFiles: new Map(), withCookie: new Set() };
    watchCookies(tab);
    tools.on("Fetch.requestPaused", async (paused: Paused) => {
      // If a transfer breaks off, the browser notices that itself. If the page has left, nobody waits for the answer.
      const { method, parameters } = await this.#answer(tab, paused).catch(() => CONTINUE);
      await tools.send(`Fetch.${method}`, { requestId: paused.requestId, ...parameters }).catch(() => {});
    });
    const stages = (resourceType: string) => [{ resourceType }, { resourceType, requestStage: "Response" }];
    // `watchCookies` needs only the events of this domain. Without buffers, Chromium keeps no copies of bodies for it.
    await tools.send("Network.enable", { maxTotalBufferSize: 0, maxResourceBufferSize: 0 });
    await tools.send("Fetch.enable", { patterns: RESOURCE_TYPES.flatMap(stages) });
    return tools;
  }

  /** Decides how a request goes on that is paused before it is sent, or before its response is read. */
  async #answer(tab: Tab, paused: Paused): Promise<Command> {
    const { requestId, request, responseStatusCode: status, responseHeaders: headers = [] } = paused;
    const key = `${tab.exit()} ${request.url}`;
    const sent = byName(toList(request.headers));
    const staleFile = tab.staleFiles.get(requestId);
    tab.staleFiles.delete(requestId);
    if (request.method !== "GET" || sent.range || sent.authorization) return CONTINUE;
    const isBeforeRequest = status === undefined && !paused.responseErrorReason;
    if (isBeforeRequest) return this.#lookUp(tab, paused, key, sent);
    if (staleFile && status === 304) {
      const confirmed = refreshed(staleFile, headers);
      this.#store(key, confirmed);
      return serve(confirmed);
    }
    if (status === 200 && mayShare(byName(headers))) await this.#storeResponse(tab, paused, key, sent);
    return CONTINUE;
  }

  /** Serves a fresh file, or makes the request for an expired one conditional. `sent` has the request's headers. */
  #lookUp(tab: Tab, { requestId, request }: Paused, key: string, sent: HeadersByName): Command {
    const file = this.#files.get(key);
    if (!file || file.variant !== variantOf(file.headers, sent)) return CONTINUE;
    if (Date.now() < file.freshUntil) {
      this.#markAsUsed(key, file);
      return serve(file);
    }
    // A request with an Origin gets no conditional header, because CORS would need the site's permission for that.
    if (sent.origin) return CONTINUE;
    const conditions = conditionsOf(file.headers);
    if (conditions.length === 0) return CONTINUE;
    tab.staleFiles.set(requestId, file);
    return { method: "continueRequest", parameters: { headers: [...toList(request.headers), ...conditions] } };
  }

  /** Reads the body of a response, and stores it unless it is too large or the response sets a cookie. */
  async #storeResponse(tab: Tab, paused: Paused, key: string, sent: HeadersByName): Promise<void> {
    const { requestId, networkId, responseHeaders: headers = [] } = paused;
    const { body, base64Encoded } = await tab.tools.send("Fetch.getResponseBody", { requestId });
    // `fulfillRequest` takes only Base64, so a body that comes as text could not be served as it is.
    if (!base64Encoded || body.length > MAX_FILE_BYTES) return;
    // This check must stay after the wait for the body. See `watchCookies`.
    if (tab.withCookie.has(networkId)) return;
    const kept = headers.filter(({ name }) => !DROPPED_HEADERS.test(name));
    const freshUntil = Date.now() + 1000 * lifetime(byName(headers));
    this.#store(key, { headers: kept, body, freshUntil, variant: variantOf(headers, sent) });
  }

  /** Moves a stored file to the end of `#files`, so that it is dropped last. */
  #markAsUsed(key: string, file: CachedFile): void {
    this.#files.delete(key);
    this.#files.set(key, file);
  }

  /** Adds or replaces a file. If the cache is then too large, it drops the files that were used least recently. */
  #store(key: string, file: CachedFile): void {
    this.#remove(key);
    this.#files.set(key, file);
    this.#bytes += sizeOf(key, file);
    for (const oldest of this.#files.keys()) {
      if (this.#bytes <= MAX_CACHE_BYTES) break;
      this.#remove(oldest);
    }
  }

  #remove(key: string): void {
    const file = this.#files.get(key);
    if (file) this.#bytes -= sizeOf(key, file);
    this.#files.delete(key);
  }
}

/**
 * Keeps `tab.withCookie` up to date. Chromium hides Set-Cookie from a paused response, and shows it only in an event of
 * its own. The cache relies on this order:
 *
 * 1. `responseReceivedExtraInfo` comes with the headers, which may be before or after the response is paused.
 * 2. The body arrives, and only then `#storeResponse` looks into `withCookie`.
 * 3. The response goes on, the request ends, and its entry is removed.
 */
function watchCookies({ tools, withCookie }: Tab): void {
  tools.on("Network.responseReceivedExtraInfo", ({ requestId, headers }: Received) => {
    if (byName(toList(headers))["set-cookie"]) withCookie.add(requestId);
  });
  for (const end of ["Network.loadingFinished", "Network.loadingFailed"])
    tools.on(end, ({ requestId }: Received) => withCookie.delete(requestId));
}

function sizeOf(key: string, { body, headers }: CachedFile): number {
  return key.length + body.length + JSON.stringify(headers).length;
}

/** Returns the command that answers a request with a stored file. */
function serve({ headers, body }: CachedFile): Command {
  return { method: "fulfillRequest", parameters: { responseCode: 200, responseHeaders: headers, body } };
}

/** Returns an expired file with a new lifetime, after a 304 with these headers has confirmed it. */
function refreshed(file: CachedFile, headers: Header[]): CachedFile {
  // The site has just confirmed the file, so the Age with which it was stored no longer counts.
  const stored = { ...byName(file.headers), age: "0" };
  // The headers of the 304 take precedence, and may name an Age of their own.
  const updated = { ...stored, ...byName(headers) };
  return { ...file, freshUntil: Date.now() + 1000 * lifetime(updated) };
}

function toList(headers: HeaderObject): Header[] {
  return Object.entries(headers).map(([name, value]) => ({ name, value }));
}

/** Returns the headers by their names in lower case. Repeated ones are joined. */
function byName(headers: Header[]): HeadersByName {
  const fields: HeadersByName = Object.create(null);
  for (const { name, value } of headers) {
    const key = name.toLowerCase();
    fields[key] = fields[key] ? `${fields[key]}, ${value}` : value;
  }
  return fields;
}

/**
 * Whether a response may be stored for other pages. A file that is meant for one visitor must not reach a page with
 * other cookies. HTML is probably a block page.
 */
function mayShare(fields: HeadersByName): boolean {
  const isPersonal = /private|no-store/i.test(fields["cache-control"] ?? "") || /\*|cookie/i.test(fields.vary ?? "");
  const isFile = !/^(text\/html|multipart)/i.test(fields["content-type"] ?? "");
  const isUseful = lifetime(fields) > 0 || Boolean(fields.etag ?? fields["last-modified"]);
  const isLarge = Number(fields["content-length"]) > MAX_FILE_BYTES;
  const mayBeKept = !isPersonal && !isLarge;
  return isFile && isUseful && mayBeKept;
}

/** For how many more seconds a response is fresh. It is 0 or less if the response has expired already. */
function lifetime(fields: HeadersByName): number {
  if (/no-cache/i.test(fields["cache-control"] ?? "")) return 0;
  // Age is the time that the response has spent in other caches. It counts as 0 if it is missing or invalid.
  const age = Number(fields.age) || 0;
  return fullLifetime(fields) - age;
}

/** For how many seconds a new response is fresh: by its max-age, or else by Expires, or else by Last-Modified. */
function fullLifetime(fields: HeadersByName): number {
  const maxAge = /\bmax-age="?(\d+)/i.exec(fields["cache-control"] ?? "")?.[1];
  if (maxAge) return Number(maxAge);
  // A response without a valid Date counts as sent now.
  const sentAt = Date.parse(fields.date ?? "") || Date.now();
  if (fields.expires) return secondsBetween(sentAt, Date.parse(fields.expires));
  const modifiedAt = Date.parse(fields["last-modified"] ?? "");
  return SHARE_OF_UNCHANGED_TIME * secondsBetween(modifiedAt, sentAt);
}

/** The seconds between two times in milliseconds. It is 0 if one is NaN, because its header is missing or invalid. */
function secondsBetween(start: number, end: number): number {
  if (Number.isNaN(start) || Number.isNaN(end)) return 0;
  return (end - start) / 1000;
}

/** Returns the values of the request's headers on which the response depends, according to its `Vary`. */
function variantOf(headers: Header[], sent: HeadersByName): string {
  const names = byName(headers).vary?.toLowerCase().split(",") ?? [];
  return JSON.stringify(["origin", ...names].map((name) => sent[name.trim()]));
}

/** Returns the header that asks the site whether a stored file has changed, if the file allows that. */
function conditionsOf(headers: Header[]): Header[] {
  const { etag, "last-modified": modified } = byName(headers);
  if (etag) return [{ name: "If-None-Match", value: etag }];
  return modified ? [{ name: "If-Modified-Since", value: modified }] : [];
}
