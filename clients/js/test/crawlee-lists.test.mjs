// Tests what the wrapper of `addRequests` passes on to Crawlee.

import assert from "node:assert/strict";
import { test } from "node:test";
import { leaseLists } from "../dist/crawlee-lists.js";

for (const value of [null, undefined, 7, {}]) {
  test(`addRequests(${JSON.stringify(value)}) is rejected with Crawlee's own error`, async () => {
    const crawleeError = new Error("Expected an iterable or async iterable");
    const crawler = {
      async addRequests(sources) {
        assert.equal(sources, value);
        throw crawleeError;
      },
    };
    leaseLists(crawler, () => assert.fail("there is no list to download"));
    await assert.rejects(() => crawler.addRequests(value), crawleeError);
  });
}
