// The loop of all adapters: take a turn, send the request, report the response, and do what the forwarder says.
import { setTimeout as sleep } from "node:timers/promises";
import { FATAL_REASONS, Forwarder, forwarderError, LeaseError, type Turn } from "./forwarder.js";
import { check, checkOptions, type LeaseOptions, RESULTS, type Result, type SiteResponse } from "./options.js";

const IDEMPOTENT_METHODS = ["GET", "HEAD", "OPTIONS", "PUT", "DELETE"];
/** Errors that waiting can remove, unless all their causes are permanent. */
const TEMPORARY_REASON = /^(NoProxyAvailable|NoForwarder|LeaseAPIUnavailable|ProxyUnreachable|\w+Exceeded|TooMany\w+)$/;
const PERMANENT_CAUSES = ["SiteBlocked", "TargetNotAllowed", "SchemeMismatch", "SessionExitGone", "RotatingExit"];
/** A forwarder that is started together with the crawler gets so long to begin listening. */
const START_SECONDS = 5;
const ASK_AGAIN_MS = 1000;
const WARN_EVERY_MS = 30_000;
/** After an error, the forwarder counts the attempts at a page from the start, so it might never give the page up. */
const MAX_RESTARTS = 10;
const CONTROL_PAGES = 3;
const CONTROL_HOSTS = 500;

export interface Reply<T> extends Omit<SiteResponse, "text"> {
  /** It is missing for a download that is still running. */
  body?: Buffer | string;
  /** The library's own response. */
  value: T;
  /** Ends a running download that nobody will read. */
  discard?(): unknown;
}

export interface Sender<R, T> {
  send(request: R, user: string): Promise<Reply<T>>;
  signal?: AbortSignal;
  browser?: boolean;
  /** If `send` follows redirects, a refusal does not show that a POST has had no effect. */
  followsRedirects?: boolean;
  /** Recognises errors that say nothing about the exit or the site. They are thrown at once. */
  isLocal?(error: unknown): boolean;
  /** Takes over the report of a success. Until that is sent, the lease keeps its exit. */
  defer?(report: () => Promise<unknown>): void;
}

interface Attempt<T> {
  reply?: Reply<T>;
  error?: unknown;
  isGood?: boolean;
  /** Whether the site cannot have carried out the request. */
  hadNoEffect: boolean;
  report: { result?: Result; httpStatus?: number; retryAfterSeconds?: number };
}

export function isRefusal(status: number): boolean {
  return status === 403 || status === 429 || (status >= 500 && status < 600);
}

function parseRetryAfter(header: string): number | undefined {
  const seconds = /^\d+(\.\d+)?$/.test(header) ? Number(header) : (Date.parse(header) - Date.now()) / 1000;
  return seconds >= 0 && seconds < 2 ** 31 ? Math.ceil(seconds) : undefined;
}

export class Turns<R extends { url: string; method: string }> {
  readonly forwarder: Forwarder;
  /** Recent good requests for each host. The host that was used least recently comes first. */
  readonly #controls = new Map<string, R[]>();
  #warnedAt = 0;

  constructor(readonly options: LeaseOptions) {
    checkOptions(options);
    this.forwarder = new Forwarder(options);
  }

  /** Returns the page, or its last refusal. */
  async load<T>(request: R, sender: Sender<R, T>): Promise<Reply<T>> {
    const { hostname: host, protocol } = new URL(request.url);
    check(/^https?:$/.test(protocol), `a URL must begin with http: or https:, not with ${protocol}`);
    const { signal, browser } = sender;
    let turn = await this.#take(host, signal);
    // If this report is lost, the forwarder forgets the turn by itself. That is no reason to lose the page.
    const finish = (report = {}) => this.forwarder.turn({ id: turn.id, browser, ...report }).catch(() => {});
    let restarts = 0;
    let fallbackDeadline = Infinity;
    let page: Attempt<T> | undefined;
    try {
      do {
        const control = turn.action === "Control" ? this.#nextControl(host) : undefined;
        const attempt = await this.#attempt(control ?? request, turn, sender);
        if (!page || !control) page = attempt;
        const { reply, report } = attempt;
        if (page.isGood && reply) {
          if (request.method === "GET" && reply.status === 200 && reply.body !== undefined && !turn.fallback)
            this.#remember(host, request);
          await (sender.defer ? sender.defer(() => finish(report)) : finish(report));
          return reply;
        }
        await reply?.discard?.();
        const retry = (page.hadNoEffect && !sender.followsRedirects) || IDEMPOTENT_METHODS.includes(request.method);
        const fields = { id: turn.id, ...report, retry, browser, control: retry && this.#controls.has(host) };
        turn = await this.forwarder.turn(fields, signal).catch((error) => {
          if (!(error instanceof LeaseError) || error.reason === "InvalidRequest") throw error;
          if (error.causes.includes("FallbackPool")) {
            fallbackDeadline = Math.min(fallbackDeadline, performance.now() + 1000 * (this.options.wait ?? Infinity));
            if (performance.now() >= fallbackDeadline) throw error;
          } else restarts++;
          if (!retry || restarts > MAX_RESTARTS) return { ...turn, action: "Stop" as const };
          return this.#take(host, signal, error.reason === "UnknownTurn" ? undefined : error);
        });
      } while (turn.action !== "Stop");
    } catch (error) {
      await finish();
      throw signal?.aborted ? signal.reason : error;
    }
    if (!page.reply) throw page.error;
    if (page.reply.status >= 400) return page.reply;
    throw new LeaseError("PageRefused", `your rule still says ${page.report.result} for this page of ${host}`);
  }

  async #attempt<T>(request: R, turn: Turn, sender: Sender<R, T>): Promise<Attempt<T>> {
    let reply: Reply<T>;
    try {
      reply = await sender.send(request, turn.user);
      // The forwarder answers in a site's place only for plain HTTP. A site that imitates it must not end the crawl.
      const error = reply.url.startsWith("http:") && forwarderError(reply.headers);
      if (error && !FATAL_REASONS.includes(error.reason)) throw error;
    } catch (error) {
      if (sender.signal?.aborted || sender.isLocal?.(error)) throw error;
      const hadNoEffect = error instanceof LeaseError && error.reason !== "NoResponse";
      return { error, hadNoEffect, report: { result: "Error" } };
    }
    const { url, status, headers, body = "" } = reply;
    const result = this.options.rule?.({ url, status, headers, text: body.toString() }) || undefined;
    check(!result || RESULTS.includes(result), `rule must return ${RESULTS.join(", ")} or nothing, not ${result}`);
    return {
      reply,
      isGood: result ? result === "OK" : !isRefusal(status),
      hadNoEffect: result ? result !== "Error" : status < 500,
      report: { result, httpStatus: status, retryAfterSeconds: parseRetryAfter(`${headers["retry-after"]}`) },
    };
  }

  /** Asks for a turn until there is an exit. `error` is the forwarder's answer if a report has asked already. */
  async #take(target: string, signal?: AbortSignal, error?: unknown): Promise<Turn> {
    for (const start = performance.now(); ; ) {
      if (error) {
        if (!(error instanceof LeaseError && TEMPORARY_REASON.test(error.reason))) throw error;
        const isPermanent = error.causes.length > 0 && error.causes.every((cause) => PERMANENT_CAUSES.includes(cause));
        const seconds = Math.min(this.options.wait ?? Infinity, this.forwarder.hasAnswered ? Infinity : START_SECONDS);
        if (isPermanent || performance.now() - start >= 1000 * seconds) throw error;
        if (this.forwarder.hasAnswered && Date.now() - this.#warnedAt > WARN_EVERY_MS) {
          this.#warnedAt = Date.now();
          process.emitWarning(`requests to ${target} are waiting for an exit. ${error.message}`, "LeaseWarning");
        }
        await sleep(ASK_AGAIN_MS, undefined, { signal }).catch(() => signal?.throwIfAborted());
      }
      try {
        return await this.forwarder.turn({ target }, signal);
      } catch (caught) {
        error = caught;
      }
    }
  }

  #remember(host: string, request: R): void {
    const requests = [request, ...(this.#controls.get(host) ?? [])].slice(0, CONTROL_PAGES);
    this.#controls.delete(host);
    this.#controls.set(host, requests);
    const [oldest = ""] = this.#controls.keys();
    if (this.#controls.size > CONTROL_HOSTS) this.#controls.delete(oldest);
  }

  /** The pages take turns, because one of them may have become forbidden. */
  #nextControl(host: string): R | undefined {
    const requests = this.#controls.get(host);
    requests?.push(...requests.splice(0, 1));
    return requests?.at(-1);
  }
}
