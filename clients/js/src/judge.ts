// Makes one attempt for the loop in turns.ts, and judges whether its response is good or a refusal.
//
// A "rule" is the user's function that recognises bans.
import { type Attempt, isRefusal, type Reply, resultOf } from "./attempt.js";
import type { Block } from "./block-table.js";
import { findBlock, type Head } from "./blocks.js";
import { controlRequestFor } from "./control-request.js";
import type { PageRequest } from "./credentials.js";
import type { Deadline } from "./deadline.js";
import { BadUrlError, FATAL_REASONS, forwarderError, LeaseError, type Turn } from "./forwarder.js";
import { check, type LeaseOptions, RESULTS, type Result } from "./options.js";
import type { Sender } from "./page-state.js";
import { parseRetryAfter } from "./retry-after.js";

/** `result` is missing if only the status has decided. */
export type Judgement = { isGood: boolean; result?: Result; block?: Block };

export class Judge {
  constructor(private readonly options: LeaseOptions) {}

  findBlock(response: Head & Pick<Reply<unknown>, "body">): Block | undefined {
    return this.options.knownBlocks === false ? undefined : findBlock(response);
  }

  /**
   * Asks the user's rule, then the table of blocks, and then the status. `behind` is a block that has redirected to
   * this response, which then counts as that block.
   */
  judge(reply: Omit<Reply<unknown>, "value">, behind?: Block): Judgement {
    const { url, status, headers, body = "", rendered } = reply;
    const result = this.options.rule?.({ url, status, headers, text: rendered ?? body.toString() }) || undefined;
    check(!result || RESULTS.includes(result), `rule must return ${RESULTS.join(", ")} or nothing, not ${result}`);
    if (result) return { isGood: result === "OK", result };
    const redirect = reply.wasRedirected ? this.findBlock({ status: 302, headers: { location: url } }) : undefined;
    const block = behind ?? this.findBlock(reply) ?? redirect;
    return block ? { isGood: false, result: "Banned", block } : { isGood: !isRefusal(status) };
  }

  /** Sends the page's own request, and judges its response. It throws errors that say nothing about the exit or the site. */
  async attempt<R, T>(
    request: R,
    turn: Turn,
    sender: Sender<R, T>,
    deadline: Deadline,
    behind?: Block,
  ): Promise<Attempt<T>> {
    let reply: Reply<T>;
    try {
      reply = await receive(sender.send(request, turn.user, turn.exitIP ?? turn.user, deadline.signal), deadline);
    } catch (error) {
      if (sender.signal?.aborted || error instanceof BadUrlError || sender.isLocal?.(error)) throw error;
      return withoutResponse(error);
    }
    const judgement = this.judge(reply, behind);
    if (!judgement.isGood) await sender.keepCookies?.(request, reply);
    return withResponse(reply, judgement);
  }

  /** Carries out a turn with the action `Control`, which the request `failed` has caused. The response is discarded. */
  async control<R extends PageRequest, T>(
    failed: R,
    turn: Turn,
    sender: Sender<R, T>,
    deadline: Deadline,
  ): Promise<Attempt<unknown>> {
    const control = controlRequestFor(failed, turn);
    let reply: Reply<unknown>;
    try {
      reply = await receive(sender.sendControl(control, failed, turn.user, deadline.signal), deadline);
    } catch (error) {
      if (sender.signal?.aborted) throw error;
      return withoutResponse(error);
    }
    await reply.discard?.();
    try {
      return withResponse(reply, this.judge(reply));
    } catch {
      // The user's rule may not expect the front page, so it must not fail the page that is being tested.
      return withResponse(reply, { isGood: !isRefusal(reply.status) });
    }
  }
}

/** Waits for a response, and throws if it is an error of the forwarder. */
async function receive<T>(sending: Promise<Reply<T>>, deadline: Deadline): Promise<Reply<T>> {
  const reply = await deadline.race(sending);
  // The forwarder answers in a site's place only for plain HTTP. A site that imitates it must not end the crawl.
  const error = reply.url.startsWith("http:") && forwarderError(reply.headers);
  if (error && !FATAL_REASONS.includes(error.reason)) throw error;
  return reply;
}

function withoutResponse(error: unknown): Attempt<never> {
  const hadNoEffect = error instanceof LeaseError && error.reason !== "NoResponse";
  return { error, hadNoEffect, report: { result: "Error" } };
}

function withResponse<T>(reply: Reply<T>, { isGood, result, block }: Judgement): Attempt<T> {
  const { status, headers } = reply;
  const retryAfterSeconds = block ? undefined : parseRetryAfter(headers);
  // A block page with a status such as 200 does not show that the site has left a POST undone.
  const hadNoEffect = block ? status >= 300 && status < 500 : (result ?? resultOf(status)) !== "Error";
  return { reply, isGood, block, hadNoEffect, report: { result, httpStatus: status, retryAfterSeconds } };
}
