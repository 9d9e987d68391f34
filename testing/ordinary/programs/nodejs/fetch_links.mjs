// Checks links, keeps a copy of each response, and tells the kinds of errors apart.
// testing/ordinary/compare.py runs this with our client and through a plain proxy, and expects the same results.
import { newFetch, print, site } from "./client.mjs";

const fetch = await newFetch();
const links = [
  ["/item/1#price"],
  ["/item/2", { method: "HEAD" }],
  ["/to?url=/item/3"],
  ["/to?url=/item/4", { redirect: "manual" }],
  ["/to?url=/item/5", { redirect: "error" }],
  ["/to?url=mailto:shop@example.com"],
  ["/loop"],
  ["/status/204"],
  ["/status/404"],
  ["/status/998"],
  ["/translated-status"],
  ["/hang-up"],
  ["data:text/plain,inline"],
  ["mailto:shop@example.com"],
  ["/item/6", { body: "a GET has none" }],
  ["/item/7", { signal: AbortSignal.abort() }],
];
for (const [link, init] of links) {
  try {
    const response = await fetch(new URL(link, site), init);
    for (const copy of [response.clone().clone(), response])
      print(link, copy.url, copy.status, copy.statusText, copy.ok, copy.redirected, copy.type, await copy.text());
  } catch (error) {
    print(link, error.name, error.message, error.cause?.code ?? error.cause?.message);
  }
}
await fetch(`${site}/slow/5`, { signal: AbortSignal.timeout(200) }).catch((error) => print(error.name));
