// Makes one attempt for the loop in turns.ts, and judges whether its response is good or a refusal.
//
// A "rule" is the user's function that recognises bans. An "anonymous" request has no login, and only compares exits.
import { type Attempt, isRefusal, type Reply, resultOf } from "./attempt.js";
import type { Block } from "./block-table.js";
import { findBlock, type Head } from "./blocks.js";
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

  /**
   * Judges the response to an anonymous request. An exception of the user's rule is ignored, because the rule may not
   * expect the front page, or a login form in place of its data.
   */
  #judgeAnonymous(reply: Omit<Reply<unknown>, "value">): Judgement {
    try {
      return this.judge(reply);
    } catch {
      return { isGood: !isRefusal(reply.status) };
    }
  }

  /** Sends one request and judges its response. It throws only errors that say nothing about the exit or the site. */
  async attempt<R, T>(
    request: R,
    turn: Turn,
    sender: Sender<R, T>,
    deadline: Deadline,
    behind?: Block,
  ): Promise<Attempt<T>> {
    let reply: Reply<T>;
    try {
      reply = await deadline.race(sender.send(request, turn.user, turn.exitIP ?? turn.user, deadline.signal));
      // The forwarder answers in a site's place only for plain HTTP. A site that imitates it must not end the crawl.
      const error = reply.url.startsWith("http:") && forwarderError(reply.headers);
      if (error && !FATAL_REASONS.includes(error.reason)) throw error;
    } catch (error) {
      if (sender.signal?.aborted || error instanceof BadUrlError || sender.isLocal?.(error)) throw error;
      const hadNoEffect = error instanceof LeaseError && error.reason !== "NoResponse";
      return { error, hadNoEffect, report: { result: "Error" } };
    }
    const { status, headers } = reply;
    const { isGood, result, block } = turn.anonymous ? this.#judgeAnonymous(reply) : this.judge(reply, behind);
    if (!isGood || turn.action === "Control") await sender.keepCookies?.(request, reply);
    const retryAfterSeconds = block ? undefined : parseRetryAfter(headers);
    // A block page with a status such as 200 does not show that the site has left a POST undone.
    const hadNoEffect = block ? status === 403 || status === 429 : (result ?? resultOf(status)) !== "Error";
    return { reply, isGood, block, hadNoEffect, report: { result, httpStatus: status, retryAfterSeconds } };
  }
}
