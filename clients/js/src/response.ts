import type { Response as UndiciResponse } from "undici";
import { BLOCK_HEADER } from "./blocks.js";
import type { Loaded } from "./turns.js";

const WITHOUT_BODY = [204, 205, 304];

/** Returns a response whose body can be read again, and which has the mark of its block. */
export function toResponse(page: Loaded<unknown, Response | UndiciResponse>, redirected: boolean): Response {
  const { value, body, block } = page;
  const { status, statusText, url } = value;
  const headers = [...value.headers].filter(([name]) => name !== BLOCK_HEADER);
  if (block) headers.push([BLOCK_HEADER, block]);
  // Some sites answer 999, which the constructor rejects.
  const init = { status: Math.min(status, 599), statusText, headers };
  const content = value.body && !WITHOUT_BODY.includes(status) ? (body ?? value.body) : null;
  const properties = { status: { value: status }, url: { value: url }, redirected: { value: redirected } };
  return Object.defineProperties(new Response(content, init), properties);
}
