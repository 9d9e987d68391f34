// Tells the forwarder what the requests of a crawl show about a login. It then decides whether the crawl keeps its exit.
import type { Attempt } from "./attempt.js";
import { mayHaveLogin, noteCookiesOfRefusal } from "./cookies.js";
import { hasAuthorization, type PageRequest } from "./credentials.js";
import { IDEMPOTENT_METHODS } from "./request-kinds.js";

export class LoginSigns {
  #hasPosted = false;

  /** Whether a request has a cookie or `Authorization`. The cookie of a refusal counts once a POST may have logged it in. */
  hasCredentials(request: PageRequest): boolean {
    return hasAuthorization(request) || mayHaveLogin(this.#hasPosted ? undefined : this, request.headers);
  }

  /** Records an attempt, and returns the fields that its report needs. */
  record(request: PageRequest, { reply, isGood }: Attempt<unknown>) {
    const sent = { ...request, headers: reply?.sentHeaders ?? request.headers };
    const idempotent = IDEMPOTENT_METHODS.includes(request.method);
    if (!idempotent) this.#hasPosted = true;
    if (!isGood) noteCookiesOfRefusal(this, sent.headers, reply?.setCookies);
    return { idempotent, credentials: this.hasCredentials(sent), setsCookie: Boolean(reply?.setCookies?.length) };
  }
}
