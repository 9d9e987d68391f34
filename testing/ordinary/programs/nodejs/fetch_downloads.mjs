// Saves files, checks their integrity, and listens to events until it has enough.
// testing/ordinary/compare.py runs this with our client and through a plain proxy, and expects the same results.
import { createHash } from "node:crypto";
import { createWriteStream } from "node:fs";
import { pipeline } from "node:stream/promises";
import { newFetch, print, site } from "./client.mjs";

const fetch = await newFetch();
const save = async (name) => pipeline((await fetch(`${site}/file/${name}`)).body, createWriteStream(`files/${name}`));
await Promise.all(["a.zip", "b.zip", "c.csv"].map(save));

for (const text of ["<h1>Item 1</h1>", "something else"]) {
  const integrity = `sha256-${createHash("sha256").update(text).digest("base64")}`;
  const url = `${site}/to?url=/item/1`;
  for (const parameters of [[url, { integrity }], [new Request(url, { integrity })]]) {
    const outcome = fetch(...parameters).then((response) => response.text());
    print(text, await outcome.catch((error) => [error.message, error.cause.message]));
  }
}

const enough = new AbortController();
const events = await fetch(`${site}/endless/event-stream`, { signal: enough.signal });
try {
  for await (const _ of events.body) enough.abort();
} catch (error) {
  print(events.status, error.name);
}
