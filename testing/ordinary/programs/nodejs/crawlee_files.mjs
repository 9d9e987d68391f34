// Downloads files whole or as streams. One transfer breaks off, and of one file it wants only the beginning.
// testing/ordinary/compare.py runs this with our client and through a plain proxy, and expects the same results.
import { once } from "node:events";
import { createWriteStream, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { pipeline } from "node:stream/promises";
import { FileDownload } from "@crawlee/http";
import { newCrawler, print, site } from "./client.mjs";

const whole = await newCrawler(FileDownload, {
  requestHandler({ request, body, contentType }) {
    writeFileSync(`files/${basename(request.url)}`, body);
    print(request.loadedUrl, contentType.type);
  },
});
await whole.run(["/file/a.zip", "/to?url=/file/b.csv", "/breaks-once"].map((path) => site + path));

const streaming = await newCrawler(FileDownload, {
  async streamHandler({ request, response, stream, abortDownload }) {
    if (request.url.includes("endless")) return once(stream, "data").then(abortDownload);
    let percent;
    stream.on("downloadProgress", (progress) => {
      percent = progress.percent;
    });
    await pipeline(stream, createWriteStream(`files/${basename(request.url)}`));
    print(request.url, response.statusCode, response.downloadProgress.transferred, percent);
  },
});
const statistics = await streaming.run(
  ["/file/c.zip", "/to?url=/file/d.csv", "/endless/csv"].map((path) => site + path),
);
print(statistics.requestsFailed);
