// Gets turns from the forwarder for the loop in turns.ts, and waits while the forwarder has none.
//
// A "turn" is the forwarder's permission to send one request through one exit. There are two ways to wait for it: `ask`
// obeys the action `Wait`, and `takeTurn` also asks again after an error that may pass. During both, the page gives up
// its `Place`, which is its right to be one of the pages that load at a time. It has that back before it gets the turn.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { crawlLog, seconds, warn } from "./crawl-log.js";
import { BadUrlError, type Forwarder, LeaseError, parseError, type Turn } from "./forwarder.js";
import type { LeaseOptions } from "./options.js";
import { describeLimit, limitOf } from "./own-limits.js";
import type { Asking } from "./page-state.js";

/** Errors that waiting can remove, unless all their causes are permanent. */
const TEMPORARY_REASON = /^(NoProxyAvailable|NoForwarder|LeaseAPIUnavailable|ProxyUnreachable|\w+Exceeded|TooMany\w+)$/;
const PERMANENT_CAUSES = [
  "SiteBlocked",
  "SelectorMismatch",
  "TargetNotAllowed",
  "SchemeMismatch",
  "SessionExitGone",
  "RotatingExit",
];
/** The time that a forwarder gets to begin listening, if it is started together with the crawler. */
const START_SECONDS = 5;
/** The pause before a page asks for a turn again after an error. */
const ASK_AGAIN_MS = 1000;
/** The time between two reminders of a turn that is still in use. The forwarder forgets it after two minutes without one. */
const REMINDER_MS = 30_000;

/** Whether this error only means that the page's site is queueing for a lease behind other sites of the crawl. */
function isInLine({ reason, causes }: LeaseError): boolean {
  const isShortage = ["QuotaExceeded", "LeaseAPIUnavailable"].includes(reason) || causes.includes("AtCapacity");
  return isShortage && Boolean(crawlLog.limitOfLine);
}

/** Returns the forwarder's error if waiting may remove it, and throws for any other. */
function temporaryError(error: unknown, target: string): LeaseError {
  if (!(error instanceof LeaseError)) throw error;
  // An invalid request means a bad host, because that is the only field that comes from the program.
  if (error.reason === "InvalidRequest") throw new BadUrlError(`the forwarder refuses ${target} (${error.message})`);
  if (!TEMPORARY_REASON.test(error.reason)) throw error;
  const isPermanent = error.causes.length > 0 && error.causes.every((cause) => PERMANENT_CAUSES.includes(cause));
  if (isPermanent) throw error;
  return error;
}

/** Sleeps, and throws the reason of the signal if that aborts. */
export function pause(milliseconds: number, signal?: AbortSignal): Promise<void> {
  return sleep(milliseconds, undefined, { signal }).catch(() => signal?.throwIfAborted());
}

export class TurnAsker {
  /** The pages that have given up their place for a wait, and have not got it back yet. */
  #waitingPages = 0;
  /** The fields that describe the crawl to the forwarder. */
  readonly #crawl: object;
  #hasNamedRotate = false;

  constructor(
    private readonly forwarder: Forwarder,
    private readonly options: LeaseOptions,
    private readonly maxWaitingPages: number,
  ) {
    const { rotate, requestsPerProxy, wait } = options;
    this.#crawl = { crawl: randomUUID(), rotate, requestsPerProxy, patience: Number.isFinite(wait) ? wait : undefined };
  }

  /** Ends a turn. If this report is lost, the forwarder forgets the turn by itself, so the page does not fail. */
  finish({ id }: Turn, report?: object): Promise<Turn | undefined> {
    return this.forwarder.turn({ id, ...(report && { ...this.#crawl, ...report }) }).catch(() => undefined);
  }

  /** Reminds the forwarder of a turn until the returned timer is cleared. */
  keepOpen({ id }: Turn): NodeJS.Timeout {
    return setInterval(() => this.forwarder.turn({ id, running: true }).catch(() => {}), REMINDER_MS).unref();
  }

  /** Asks for a turn until there is an exit. `error` is the forwarder's answer if a report has asked already. */
  async takeTurn(asking: Asking, error?: unknown): Promise<Turn> {
    const { target, signal } = asking;
    let askedAt = Infinity;
    const start = performance.now();
    while (true) {
      if (error && !this.forwarder.dropsSessionFor(error)) {
        const temporary = temporaryError(error, target);
        const startLimit = this.forwarder.hasAnswered ? Infinity : START_SECONDS;
        const patience = Math.min(this.options.wait ?? Infinity, startLimit);
        if (performance.now() - start >= 1000 * patience) throw temporary;
        asking.obstacle = isInLine(temporary) ? undefined : temporary.message;
        if (asking.obstacle && this.forwarder.hasAnswered) crawlLog.wait(target, asking.obstacle);
        // A page that only queues for a lease skips the pause, so that it is asking when its lease comes.
        const mayHurry = !asking.obstacle && performance.now() > askedAt + ASK_AGAIN_MS;
        if (!mayHurry) await this.#stepAside(asking, () => pause(ASK_AGAIN_MS, signal));
      }
      askedAt = performance.now();
      try {
        return await this.ask(asking, { target: asking.origin });
      } catch (caught) {
        error = caught;
      }
    }
  }

  /**
   * Sends fields to the forwarder, and waits for as long as it says. The result is never `Wait`. `onAnswer` gets
   * the first answer, before any wait.
   */
  async ask(asking: Asking, fields: object, onAnswer?: (turn: Turn) => void): Promise<Turn> {
    const { target, signal } = asking;
    const started = seconds();
    const common = { ...this.#crawl, idempotent: asking.idempotent, credentials: asking.credentials, wait: true };
    let turn = await this.forwarder.turn({ ...common, ...fields }, signal);
    onAnswer?.(turn);
    const askAgain = () => this.forwarder.turn({ ...common, id: turn.id, target: asking.origin }, signal);
    const wait = async () => {
      while (turn.seconds) {
        const obstacle = parseError(turn.message ?? "");
        if (this.forwarder.dropsSessionFor(obstacle)) throw obstacle;
        asking.obstacle = turn.message;
        if (turn.message) crawlLog.wait(target, turn.message);
        const error = parseError(turn.error ?? "");
        if (error) this.checkFallbackDeadline(asking, error);
        await pause(1000 * turn.seconds, signal);
        turn = await askAgain();
      }
    };
    try {
      while (turn.action === "Wait") {
        await this.#stepAside(asking, wait);
        if (turn.action === "Wait") turn = await askAgain();
      }
      const limit = limitOf(turn, this.forwarder);
      if (limit) crawlLog.holdBack(target, started, limit);
      if (limit?.by === "Login" && !this.#hasNamedRotate) {
        this.#hasNamedRotate = true;
        warn(`the crawl of ${target} waits for ${describeLimit(limit)}.`);
      }
      return turn;
    } catch (error) {
      // The page stops waiting, so its turn is ended.
      await this.finish(turn);
      throw error;
    }
  }

  /**
   * Frees the page's place while it waits. Above `maxWaitingPages`, no new page may take that place. But a waiting page
   * still can, because the forwarder may choose any of them to test whether the host is back.
   */
  async #stepAside({ place, target, signal }: Asking, wait: () => Promise<void>): Promise<void> {
    if (!place) return wait();
    this.#waitingPages++;
    if (this.#waitingPages <= this.maxWaitingPages) place.leave();
    else place.lend();
    try {
      await wait();
    } finally {
      await place.enter(target, signal).finally(() => this.#waitingPages--);
    }
  }

  /** Throws the error of a fallback pool once the option `wait` has passed since the first one. */
  checkFallbackDeadline(asking: Asking, error: LeaseError): void {
    const now = performance.now();
    asking.fallbackDeadline = Math.min(asking.fallbackDeadline, now + 1000 * (this.options.wait ?? Infinity));
    if (now >= asking.fallbackDeadline) throw error;
  }
}
