// Tests how a response is read, with the cases in testing/response-cases.json, which describes their format.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { test } from "node:test";
import zlib from "node:zlib";
import { fetch } from "undici";
import { describeFailure } from "../dist/attempt.js";
import { Judge } from "../dist/judge.js";
import { parseRetryAfter } from "../dist/retry-after.js";

const cases = JSON.parse(readFileSync("../../testing/response-cases.json"));
// An old form of a date names no zone, and must not be read as local time.
process.env.TZ = "Asia/Tokyo";

for (const { name, value, date, seconds } of cases.retryAfter) {
  test(`Retry-After: ${name}`, () => {
    assert.equal(parseRetryAfter({ "retry-after": value, date }, Date.parse(cases.now)), seconds ?? undefined);
  });
}

/** Serves a response, and returns it as undici hands it over, which is with a decompressed body. */
async function receive({ status, headers, body = "", tls }) {
  const server = createServer((_, response) => {
    response.sendDate = false;
    response.writeHead(status, { ...headers, connection: "close" }).end(Buffer.from(body, "base64"));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  try {
    const response = await fetch(`http://127.0.0.1:${server.address().port}/`);
    const url = tls ? "https://shop.example.com/" : "http://shop.example.com/";
    const bytes = Buffer.from(await response.arrayBuffer());
    return { url, status, headers: Object.fromEntries(response.headers), body: bytes };
  } finally {
    server.close();
  }
}

for (const expected of cases.responses.filter(({ author }) => !author)) {
  const lacksZstd = expected.headers["content-encoding"] === "zstd" && !zlib.createZstdDecompress;
  test(`a response: ${expected.name}`, { skip: lacksZstd && "this Node.js has no zstd" }, async () => {
    const reply = await receive(expected);
    const sender = { send: async () => reply };
    const deadline = { race: (promise) => promise };
    const attempt = await new Judge({}).attempt({ url: reply.url }, { action: "Fetch" }, sender, deadline);
    assert.equal(attempt.isGood ? "Ok" : describeFailure(attempt, {}).kind, expected.kind);
    assert.equal(attempt.block?.name, expected.block);
    assert.equal(attempt.report.retryAfterSeconds, expected.retryAfter);
  });
}
