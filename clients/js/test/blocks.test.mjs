// Tests the recognition of block pages, both known and unknown ones.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { findBlock } from "../dist/blocks.js";
import { setLog } from "../dist/crawl-log.js";
import { leaseFetch } from "../dist/fetch.js";
import { UnknownBlocks } from "../dist/unknown-blocks.js";

const { blocks } = JSON.parse(readFileSync("../../config/known-blocks.json"));

test("the block pages of the table match, and its good pages do not", () => {
  for (const { name, blockPages, goodPages } of blocks) {
    // A block page must also be found at the end of the largest body that is searched.
    const padded = blockPages.map((page) => ({ ...page, body: page.body.padStart(32 * 1024) }));
    for (const page of [...blockPages, ...padded]) assert.equal(findBlock(page)?.name, name);
    for (const page of goodPages) assert.equal(findBlock(page), undefined, name);
  }
});

test("the option knownBlocks is a boolean", () => {
  assert.throws(() => leaseFetch({ knownBlocks: "no" }), /knownBlocks must be true or false/);
});

test("the rule for an unknown block matches the whole title", () => {
  const watcher = new UnknownBlocks();
  const lines = [];
  setLog((line) => lines.push(line));
  for (let n = 0; n < 20; n++) {
    const url = `https://shop.example/${n}`;
    // Exit "a" always gets the same captcha, and exit "b" gets different pages.
    const exit = n % 2 ? "a" : "b";
    const body = exit === "a" ? "<title>Check</title>Solve the captcha" : "x".repeat(n + 1);
    watcher.add(exit, exit, url, { url, status: 200, headers: {} }, body);
  }
  assert.ok(lines[0].includes('text.includes("<title>Check</title>")'), lines[0]);
});
