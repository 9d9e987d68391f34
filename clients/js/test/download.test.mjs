// Tests what the forwarder hears while a program reads a body as it arrives.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import { Download } from "../dist/download.js";

/** Starts a download whose body has these chunks. `heard` gets the field `stream` of each request to the forwarder. */
function start(chunks) {
  const heard = [];
  const turn = async ({ stream }) => {
    heard.push(stream);
    return stream ? { id: "next" } : {};
  };
  const pull = (controller) => {
    const chunk = chunks.shift();
    if (chunk instanceof Error) controller.error(chunk);
    else if (chunk) controller.enqueue(chunk);
    else controller.close();
  };
  const download = new Download();
  const body = download.watch({ body: new ReadableStream({ pull }, { highWaterMark: 0 }) });
  return { heard, body, ended: download.keepLease({ turn }, "first") };
}

const ENDS = {
  "is read": async (body) => assert.equal(await new Response(body).text(), "ab"),
  "is cancelled": (body) => body.cancel(),
  "is cancelled during a read": (body) => {
    const reader = body.getReader();
    return Promise.all([reader.read(), reader.cancel()]);
  },
  "is read into the program's own buffer": async (body) => {
    const reader = body.getReader({ mode: "byob" });
    while (!(await reader.read(new Uint8Array(8))).done);
  },
};

for (const [name, finish] of Object.entries(ENDS)) {
  test(`a download ends when its body ${name}`, async () => {
    const { heard, body, ended } = start([Buffer.from("a"), Buffer.alloc(0), Buffer.from("b")]);
    await finish(body);
    await ended;
    assert.deepEqual(heard, [false]);
  });
}

test("a download ends when its body breaks off, and the program gets that error", async () => {
  const error = new TypeError("terminated");
  const { heard, body, ended } = start([Buffer.from("a"), error]);
  await assert.rejects(new Response(body).text(), error);
  await ended;
  assert.deepEqual(heard, [false]);
});

test("a download goes on while it is read, and ends after five minutes without a byte", async (context) => {
  let now = 0;
  context.mock.method(performance, "now", () => now);
  let remind;
  context.mock.method(globalThis, "setTimeout", (callback) => {
    remind = callback;
    return { unref() {} };
  });
  const { heard, body } = start([Buffer.from("a"), Buffer.from("b")]);
  const pass = (seconds) => {
    now += 1000 * seconds;
    remind();
    return settle();
  };
  await pass(290);
  await body.getReader().read();
  await pass(290);
  await pass(10);
  assert.deepEqual(heard, [true, true, false]);
});
