// A cache for the scripts, styles, fonts and images that Chromium loads. It intercepts requests with the DevTools
// protocol.
//
// Chromium's own cache does not help: contexts cannot share it, and Playwright turns it off if a proxy has a user name.

const MAX_CACHE_BYTES = 128 * 2 ** 20;
const MAX_FILE_BYTES = MAX_CACHE_BYTES / 8;
/**
 * The kinds of files that are cached. HTML documents are not, because a cached one would not show that the exit works.
 */
const RESOURCE_TYPES = ["Script", "Stylesheet", "Font", "Image"];
/** A file that names no lifetime stays fresh for this share of its age, as in browsers (RFC 9111, section 4.2.2). */
const SHARE_OF_AGE = 0.1;
/** The headers that are not stored, because a stored body has been decompressed, and no other page may get a cookie. */
const DROPPED_HEADERS = /^(content-(encoding|length)|transfer-encoding|set-cookie)$/i;

type Header = { name: string; value: string };
/** The fields that we read from the events of the DevTools domain `Network`. */
type Received = { requestId: string; headers: Record<string, string> };

/** The event `Fetch.requestPaused` of the DevTools protocol. It comes before a request, and again before its response. */
interface Paused {
  requestId: string;
  /** The `requestId` of the request's other events. */
  networkId: string;
  request: { url: string; method: string; headers: Record<string, string> };
  responseStatusCode?: number;
  responseErrorReason?: string;
  responseHeaders?: Header[];
}

/** A connection that speaks the DevTools protocol with one page. */
interface DevTools {
  send(method: string, parameters: object): Promise<{ body: string; base64Encoded: boolean }>;
  on<Event>(name: string, listener: (event: Event) => unknown): unknown;
}

/** Puppeteer has the first method, and Playwright the second. */
interface ChromiumPage {
  createCDPSession?(): Promise<DevTools>;
  context(): { newCDPSession(page: unknown): Promise<DevTools> };
}

/** A response in the cache. */
interface File {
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
  staleFiles: Map<string, File>;
  /** The network IDs of the requests whose response sets a cookie. */
  withCookie: Set<string>;
}

/** Keeps the scripts, styles, fonts and images that a site allows to be shared, separately for each exit. */
export class BrowserCache {
  /** The file that was used least recently comes first. */
  readonly #files = new Map<string, File>();
  #bytes = 0;

  /** Answers a page's requests from the files of its present exit. It fails for browsers other than Chromium. */
  async attach(browserPage: object, exit: () => string): Promise<void> {
    const page = browserPage as ChromiumPage;
    const tools = await (page.createCDPSession?.() ?? page.context().newCDPSession(page));
    const tab: Tab = { tools, exit, staleFiles: new Map(), withCookie: new Set() };
    // Only this event shows the header Set-Cookie.
    tools.on("Network.responseReceivedExtraInfo", ({ requestId, headers }: Received) => {
      if (lowerCase(headers)["set-cookie"]) tab.withCookie.add(requestId);
    });
    for (const end of ["Network.loadingFinished", "Network.loadingFailed"])
      tools.on(end, ({ requestId }: Received) => tab.withCookie.delete(requestId));
    tools.on("Fetch.requestPaused", async (paused: Paused) => {
      // If a transfer breaks off, the browser notices that itself. If the page has left, nobody waits for the answer.
      const { method, parameters } = await this.#answer(tab, paused).catch(() => CONTINUE);
      await tools.send(`Fetch.${method}`, { requestId: paused.requestId, ...parameters }).catch(() => {});
    });
    const stages = (resourceType: string) => [{ resourceType }, { resourceType, requestStage: "Response" }];
    await tools.send("Network.enable", { maxTotalBufferSize: 0, maxResourceBufferSize: 0 });
    await tools.send("Fetch.enable", { patterns: RESOURCE_TYPES.flatMap(stages) });
  }

  /** Decides how a request goes on that is paused before it is sent, or before its response is read. */
  async #answer(tab: Tab, paused: Paused): Promise<Command> {
    const { requestId, request, responseStatusCode: status, responseHeaders: headers = [] } = paused;
    const key = `${tab.exit()} ${request.url}`;
    const sent = lowerCase(request.headers);
    const staleFile = tab.staleFiles.get(requestId);
    tab.staleFiles.delete(requestId);
    if (request.method !== "GET" || sent.range || sent.authorization) return CONTINUE;
    const isBeforeRequest = status === undefined && !paused.responseErrorReason;
    if (isBeforeRequest) return this.#lookUp(tab, paused, key, sent);
    if (staleFile && status === 304) return serve(this.#store(key, refreshed(staleFile, headers)));
    if (status === 200 && mayShare(byName(headers))) await this.#storeResponse(tab, paused, key, sent);
    return CONTINUE;
  }

  /** Serves a fresh file, or makes the request for an expired one conditional. `sent` has the request's headers. */
  #lookUp(tab: Tab, { requestId, request }: Paused, key: string, sent: Fields): Command {
    const file = this.#files.get(key);
    if (!file || file.variant !== variantOf(file.headers, sent)) return CONTINUE;
    if (Date.now() < file.freshUntil) return serve(this.#store(key, file));
    // A request with an Origin gets no conditional header, because CORS would need the site's permission for that.
    if (sent.origin) return CONTINUE;
    const conditions = conditionsOf(file.headers);
    if (conditions.length === 0) return CONTINUE;
    tab.staleFiles.set(requestId, file);
    const usual = Object.entries(request.headers).map(([name, value]) => ({ name, value }));
    return { method: "continueRequest", parameters: { headers: [...usual, ...conditions] } };
  }

  /** Reads the body of a response, and stores it unless it is too large or the response sets a cookie. */
  async #storeResponse(tab: Tab, paused: Paused, key: string, sent: Fields): Promise<void> {
    const { requestId, networkId, responseHeaders: headers = [] } = paused;
    const { body, base64Encoded } = await tab.tools.send("Fetch.getResponseBody", { requestId });
    if (!base64Encoded || body.length > MAX_FILE_BYTES || tab.withCookie.has(networkId)) return;
    const kept = headers.filter(({ name }) => !DROPPED_HEADERS.test(name));
    const freshUntil = Date.now() + 1000 * lifetime(byName(headers));
    this.#store(key, { headers: kept, body, freshUntil, variant: variantOf(headers, sent) });
  }

  /** Stores a file as the latest one, and drops the oldest ones if the cache is too large. */
  #store(key: string, file: File): File {
    this.#remove(key);
    this.#files.set(key, file);
    this.#bytes += sizeOf(key, file);
    for (const oldest of this.#files.keys()) {
      if (this.#bytes <= MAX_CACHE_BYTES) break;
      this.#remove(oldest);
    }
    return file;
  }

  #remove(key: string): void {
    const file = this.#files.get(key);
    if (file) this.#bytes -= sizeOf(key, file);
    this.#files.delete(key);
  }
}

/** Headers by their names in lower case. */
type Fields = Record<string, string | undefined>;

function sizeOf(key: string, { body, headers }: File): number {
  return key.length + body.length + JSON.stringify(headers).length;
}

/** Returns the command that answers a request with a stored file. */
function serve({ headers, body }: File): Command {
  return { method: "fulfillRequest", parameters: { responseCode: 200, responseHeaders: headers, body } };
}

/** Returns an expired file with a new lifetime, after a 304 with these headers has confirmed it. */
function refreshed(file: File, headers: Header[]): File {
  const freshUntil = Date.now() + 1000 * lifetime({ ...byName(file.headers), age: "0", ...byName(headers) });
  return { ...file, freshUntil };
}

function lowerCase(headers: Record<string, string>): Fields {
  return byName(Object.entries(headers).map(([name, value]) => ({ name, value })));
}

/** Returns the headers by their names in lower case. Repeated ones are joined. */
function byName(headers: Header[]): Fields {
  const fields: Fields = Object.create(null);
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
function mayShare(fields: Fields): boolean {
  const isPersonal = /private|no-store/i.test(fields["cache-control"] ?? "") || /\*|cookie/i.test(fields.vary ?? "");
  const isFile = !/^(text\/html|multipart)/i.test(fields["content-type"] ?? "");
  const isUseful = lifetime(fields) > 0 || Boolean(fields.etag ?? fields["last-modified"]);
  const isLarge = Number(fields["content-length"]) > MAX_FILE_BYTES;
  const mayBeKept = !isPersonal && !isLarge;
  return isFile && isUseful && mayBeKept;
}

/** For how many more seconds a response is fresh. */
function lifetime({ "cache-control": control = "", date, expires, "last-modified": modified, age }: Fields): number {
  const sinceDate = (time = "") => (Date.parse(time) - (Date.parse(date ?? "") || Date.now())) / 1000 || 0;
  const [, maxAge] = /\bmax-age="?(\d+)/i.exec(control) ?? [];
  if (/no-cache/i.test(control)) return 0;
  const byDates = expires ? sinceDate(expires) : -SHARE_OF_AGE * sinceDate(modified);
  const seconds = maxAge ? Number(maxAge) : byDates;
  return seconds - (Number(age) || 0);
}

/** Returns the values of the request's headers on which the response depends, according to its `Vary`. */
function variantOf(headers: Header[], sent: Fields): string {
  const names = byName(headers).vary?.toLowerCase().split(",") ?? [];
  return JSON.stringify(["origin", ...names].map((name) => sent[name.trim()]));
}

/** Returns the header that asks the site whether a stored file has changed, if the file allows that. */
function conditionsOf(headers: Header[]): Header[] {
  const { etag, "last-modified": modified } = byName(headers);
  if (etag) return [{ name: "If-None-Match", value: etag }];
  return modified ? [{ name: "If-Modified-Since", value: modified }] : [];
}
