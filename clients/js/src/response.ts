// Builds the `Response` that the program gets for a page.
import type { Response as UndiciResponse } from "undici";
import type { Loaded } from "./attempt.js";
import { BLOCK_HEADER } from "./blocks.js";

/** The statuses for which a `Response` must have no body. */
const WITHOUT_BODY = [204, 205, 304];

/** Returns a response whose body can be read again, and whose header `Px-Block` names its block if it has one. */
export function toResponse(page: Loaded<unknown, Response | UndiciResponse>, redirected: boolean): Response {
  const { value, body, block, download } = page;
  const { status, statusText, url, type } = value;
  const headers = [...value.headers].filter(([name]) => name !== BLOCK_HEADER);
  if (block) headers.push([BLOCK_HEADER, block]);
  const hasBody = value.body && !WITHOUT_BODY.includes(status);
  if (!hasBody) download?.end();
  const content = hasBody ? (body ?? download?.watch(value) ?? value.body) : null;
  // The constructor rejects some of what sites answer, such as the status 999 or a status text in Cyrillic.
  const response = new Response(content, { status: Math.min(status, 599), headers });
  return withProperties(response, { status, statusText, url, type, redirected });
}

/** Sets properties that are otherwise read-only, in this response and in all its clones. */
function withProperties(response: Response, properties: Partial<Response>): Response {
  const clone = () => withProperties(Response.prototype.clone.call(response), properties);
  for (const [name, value] of Object.entries({ ...properties, clone }))
    Object.defineProperty(response, name, { value, configurable: true, writable: true });
  return response;
}
