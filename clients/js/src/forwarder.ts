// The client of the forwarder, and its errors. docs/reference/protocol.md describes the protocol.
//
// A "turn" is the forwarder's permission to send one request through one exit.
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { Agent, type IncomingMessage, type RequestOptions, request } from "node:http";
import type { Socket } from "node:net";
import { text } from "node:stream/consumers";
import type { Limit } from "./log-counts.js";
import { check, checkOptions, type LeaseOptions } from "./options.js";
import type { OwnLimit } from "./own-limits.js";

const DEFAULT_URL = "http://127.0.0.1:3128";
/** The forwarder's port that asks for no user name, so a browser would send none. The sidecar's variables name it. */
const URL_WITHOUT_AUTH = "http://127.0.0.1:3129";
const LOOPBACK = /^http:\/\/([^/]*@)?(localhost|127[.\d]+|\[::1\]):\d+\/?$/;
/** Requests to this host are for the forwarder itself. */
export const CONTROL_HOST = "px.invalid";
const TURN = { method: "POST", path: `http://${CONTROL_HOST}/turn` };
/** The oldest version of the protocol that has all fields that this package sends. */
const PROTOCOL = 5;
/** The time after which an idle connection to the forwarder is closed. */
const IDLE_MS = 4000;
/** These errors would fail every request, so they end a crawl. */
export const FATAL_REASONS = ["NoForwarder", "ForwarderTooOld", "WrongPassword", "InvalidUserName"];

/** Says why a request got no exit, or why its page did not come. */
export class LeaseError extends Error {
  override name = "LeaseError";
  /** With `PageRefused`, this is the name of the block, such as `aws-waf`, if it is a known one. */
  declare block?: string;

  constructor(
    /** An error of the forwarder, such as `NoProxyAvailable`, or `NoForwarder`, `ForwarderTooOld` or `PageRefused`. */
    readonly reason: string,
    details: string,
    /** Why no proxy can be leased, such as `InCooldown`. */
    readonly causes: string[] = [],
  ) {
    super(`${[reason, ...causes].join(" ")}: ${details}`);
  }

  /** Makes a `BadUrlError` count as a `LeaseError` too, so that one check catches every error of this package. */
  static override [Symbol.hasInstance](value: unknown): boolean {
    // biome-ignore lint/complexity/noThisInStatic: A subclass inherits this method, and has its own instances.
    const { prototype } = this;
    const isBadUrl = prototype === LeaseError.prototype && value instanceof BadUrlError;
    return isBadUrl || Object.prototype.isPrototypeOf.call(prototype, value as object);
  }
}

/** Says that a URL cannot be leased. It has the type and the code of the errors of fetch and got for a bad URL. */
export class BadUrlError extends TypeError {
  readonly code = "ERR_INVALID_URL";
  readonly reason = "InvalidRequest";
  readonly causes: string[] = [];

  constructor(problem: string) {
    // fetch has the code in the cause.
    super(`Invalid URL: ${problem}`, {
      cause: Object.assign(new TypeError("Invalid URL"), { code: "ERR_INVALID_URL" }),
    });
  }
}

/** Reads an error of the forwarder, such as `NoProxyAvailable InCooldown: details`. */
export function parseError(text: string): LeaseError | undefined {
  const [, names, details = ""] = /^([\w ]+): (.*)$/.exec(text) ?? [];
  const [reason, ...causes] = names?.split(" ") ?? [];
  return reason ? new LeaseError(reason, details, causes) : undefined;
}

/** Returns the error if these headers come from the forwarder, and not from a site. */
export function forwarderError(headers: Record<string, unknown>): LeaseError | undefined {
  const [, details = ""] = /^kubectl-px;.*? details="(.*)"$/.exec(`${headers["proxy-status"]}`) ?? [];
  return parseError(details.replace(/\\(.)/g, "$1"));
}

/** The forwarder's answer, which says what the client does next for a page. */
export interface Turn {
  action: "Fetch" | "Retry" | "Follow" | "Control" | "Wait" | "Stop";
  /** Identifies the turn in the report that ends it. */
  id: string;
  /** The proxy user name that leads to this turn's exit. */
  user: string;
  exit: string;
  exitIP: string | null;
  /** The name of the proxy, whether its address may change with each connection, and its pace. They are for the log. */
  proxy: string;
  gateway?: boolean;
  limit?: Limit;
  /** The limit of the forwarder or the pool for which this turn has waited. */
  bottleneck?: OwnLimit;
  /** Why the request that was just reported has got no response. */
  failure?: { answer: string; kind: "ProxyError" | "NoTunnel" | "NoResponse" };
  /** Whether the exit belongs to a fallback pool. */
  fallback?: boolean;
  /** Whether the request follows a redirect, and the forwarder can retry it without the requests before it. */
  hop?: boolean;
  /** The path of a control request, if that is not the front page. */
  path?: string;
  /** Whether a control request tests the part of the site that has the failed page. */
  section?: boolean;
  /** How long to wait. With 0, the wait is over. */
  seconds?: number;
  /** Why the page gets no exit, or what the proxy or the site has answered if it was given up. */
  message?: string;
  /** Why a fallback pool has given the page no lease within the forwarder's `--wait`. */
  error?: string;
}

/** Returns `HTTPS_PROXY` if that looks like a forwarder's port with authentication, and otherwise the default. */
function defaultUrl(): string {
  const url = process.env.HTTPS_PROXY || process.env.https_proxy || "";
  return LOOPBACK.test(url) && url !== URL_WITHOUT_AUTH ? url : DEFAULT_URL;
}

/** Splits a user name into its settings. A plain name is that of a session. */
function partsOf(name: string): string[] {
  if (name.includes("=")) return name.split(",");
  return name ? [`session=${name}`] : [];
}

export class Forwarder {
  readonly origin: string;
  readonly password: string;
  /** The settings of the user name, as the program has given them. */
  readonly #parts: string[];
  /** The setting that names a session of our own. It is null once the pool has turned out to serve no sessions. */
  #ownSession?: string | null;
  /** Whether the forwarder has ever answered. */
  hasAnswered = false;
  readonly #agent = new Agent({ keepAlive: true, timeout: IDLE_MS });

  constructor(options: LeaseOptions) {
    checkOptions(options);
    const { forwarder = defaultUrl(), pool, selector = {}, session, site } = options;
    check(/^http:\/\//.test(forwarder) && URL.canParse(forwarder), `forwarder must be a URL such as ${DEFAULT_URL}`);
    const url = new URL(forwarder);
    const name = decodeURIComponent(url.username).replace(/^-$/, "");
    // The options replace the same settings in the URL's user name.
    let parts = partsOf(name);
    const labels = Object.entries(selector).map(([key, value]) => `selector=${key}=${value}`);
    // A pool and a selector stand for each other, unless the URL has both, or a pool has a namespace.
    const has = (pattern: RegExp) => parts.some((part) => pattern.test(part));
    const areApart = pool?.includes("/") || has(/^pool=.*\//) || (has(/^pool=/) && has(/^selector=/));
    if (!areApart && (pool || labels.length)) parts = parts.filter((part) => !/^(pool|selector)=/.test(part));
    if (labels.length) parts = [...parts.filter((part) => !part.startsWith("selector=")), ...labels];
    for (const [key, value] of Object.entries({ pool, session, site })) {
      if (value) parts = [...parts.filter((part) => !part.startsWith(`${key}=`)), `${key}=${value}`];
    }
    this.origin = url.origin;
    this.#parts = parts;
    this.password = decodeURIComponent(url.password) || "x";
    check(!(options.rotate && this.hasSession), "a session keeps its exit: leave out either session or rotate");
    if (options.rotate === false) this.keepExit();
  }

  get user(): string {
    return [...this.#parts, this.#ownSession ?? []].flat().join(",") || "-";
  }

  get hasNamedSession(): boolean {
    return this.#parts.some((part) => part.startsWith("session="));
  }

  get hasSession(): boolean {
    return this.hasNamedSession || Boolean(this.#ownSession);
  }

  /** Keeps one exit with a session of a random name, unless the program has named one. */
  keepExit(): void {
    if (!this.hasSession) this.#ownSession = `session=crawl-${randomUUID()}`;
  }

  /**
   * Gives up our own session if this error says that the pool's addresses change with each connection. Returns whether
   * a new request for a turn would avoid the error.
   */
  dropsSessionFor(error: unknown): boolean {
    const hasNoFixedExit = error instanceof LeaseError && error.causes.join() === "RotatingExit";
    if (!hasNoFixedExit || this.#ownSession === undefined) return false;
    this.#ownSession = null;
    return true;
  }

  proxyUrl(user: string): string {
    return this.origin.replace("//", `//${encodeURIComponent(user)}:${encodeURIComponent(this.password)}@`);
  }

  authorization(user: string): Record<string, string> {
    return { "proxy-authorization": `Basic ${Buffer.from(`${user}:${this.password}`).toString("base64")}` };
  }

  /** Posts to `/turn`, and returns the answer. */
  async turn(fields: object, signal?: AbortSignal): Promise<Turn> {
    const headers = { ...this.authorization(this.user), host: CONTROL_HOST, "content-type": "application/json" };
    const [response] = await this.#send("response", { ...TURN, headers, signal }, JSON.stringify(fields));
    const body = await text(response).catch(() => "");
    const error = forwarderError(response.headers);
    if (!error && !/^\{.*"action":/.test(body)) throw this.#missing();
    this.hasAnswered = true;
    const lacksField = error?.reason === "InvalidRequest" && error.message.includes("unknown field");
    if (error && !lacksField) throw error;
    const turn = error ? undefined : JSON.parse(body);
    if (turn?.protocol >= PROTOCOL) return turn;
    throw new LeaseError("ForwarderTooOld", "update kubectl-px or the sidecar's image to the version of this package");
  }

  /** Opens a tunnel to `address` through the exit of this user name. */
  async tunnel(user: string, address: string, timeoutMs?: number): Promise<Socket> {
    const headers = { ...this.authorization(user), host: address };
    const controller = new AbortController();
    const giveUp = () => controller.abort(new LeaseError("TargetTimeout", "the proxy has opened no tunnel in time"));
    const timer = timeoutMs ? setTimeout(giveUp, timeoutMs) : undefined;
    const options = { method: "CONNECT", path: address, headers, agent: false, signal: controller.signal };
    const [response, socket] = await this.#send("connect", options).finally(() => clearTimeout(timer));
    if (response.statusCode === 200) return socket.setNoDelay();
    socket.destroy();
    throw forwarderError(response.headers) ?? this.#missing();
  }

  /** Whether this port answers 407 to a request without a user name. */
  async asksForUserName(): Promise<boolean> {
    const [response] = await this.#send("response", TURN);
    return response.resume().statusCode === 407;
  }

  /** Sends a request, and waits for the event that brings its response. */
  async #send(event: string, options: RequestOptions, body?: string): Promise<[IncomingMessage, Socket]> {
    const sent = request(this.origin, { agent: this.#agent, ...options });
    // An error after the headers shows when the body is read.
    sent.on("error", () => {}).end(body);
    try {
      return (await once(sent, event)) as [IncomingMessage, Socket];
    } catch (cause) {
      options.signal?.throwIfAborted();
      throw Object.assign(this.#missing(), { cause });
    }
  }

  /** Returns the error that says that no forwarder is running. */
  #missing(): LeaseError {
    const remedy = "Start one with `kubectl px connect --pool NAME`, or set the option forwarder";
    return new LeaseError("NoForwarder", `no forwarder answers at ${this.origin}. ${remedy}`);
  }
}
