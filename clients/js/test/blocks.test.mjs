import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { findBlock } from "../dist/blocks.js";
import { leaseFetch } from "../dist/fetch.js";

const { blocks } = JSON.parse(readFileSync("../../config/known-blocks.json"));

test("the block pages of the table match, and its good pages do not", () => {
  for (const { name, blockPages, goodPages } of blocks) {
    const padded = blockPages.map((page) => ({ ...page, body: page.body.padStart(32 * 1024) }));
    for (const page of [...blockPages, ...padded]) assert.equal(findBlock(page)?.name, name);
    for (const page of goodPages) assert.equal(findBlock(page), undefined, name);
  }
});

test("the option knownBlocks is a boolean", () => {
  assert.throws(() => leaseFetch({ knownBlocks: "no" }), /knownBlocks must be true or false/);
});
