// Logs in with a form, and calls an API with the options of got, which is Crawlee's HTTP library.
// testing/ordinary/compare.py runs this with our client and through a plain proxy, and expects the same results.
import { Readable } from "node:stream";
import { HttpCrawler } from "@crawlee/http";
import { newCrawler, print, site } from "./client.mjs";

const beforeRedirect = [(options) => Object.assign(options.headers, { authorization: options.url.pathname })];
const calls = [
  ["/echo", { method: "POST", json: { id: 1 }, username: "ann", password: "secret" }],
  ["/echo", { method: "PUT", body: Readable.from(["tea,", "7"]) }],
  ["/echo", { parseJson: (text) => JSON.parse(text).method }],
  ["/echo", { body: "a GET has none" }],
  ["/moved/301", { method: "POST", form: { id: 2 }, methodRewriting: false }],
  ["/moved/302", { method: "POST", form: { id: 3 }, methodRewriting: false }],
  ["/moved/301", { method: "POST", form: { id: 4 }, methodRewriting: true }],
  ["/moved/302", { hooks: { beforeRedirect } }],
  ["/moved/302", { followRedirect: false, responseType: "text" }],
  ["/loop", { maxRedirects: 2 }],
  ["/item/1", {}],
  ["/status/404", {}],
  ["/status/404", { throwHttpErrors: true }],
];
const crawler = await newCrawler(HttpCrawler, {
  sessionPoolOptions: { maxPoolSize: 1 },
  requestHandlerTimeoutSecs: 200,
  async requestHandler({ request, body, session, addRequests, sendRequest }) {
    print(request.loadedUrl, `${body}`, session.getCookieString(site));
    if (request.method === "POST") return addRequests([`${site}/account`]);
    for (const [path, options] of calls) {
      await sendRequest({ url: site + path, responseType: "json", ...options }).then(
        (got) => print(path, got.statusCode, got.ok, got.url, got.requestUrl, got.redirectUrls, got.body),
        (error) => print(path, error.name, error.code, error.message, error.response?.statusCode, error.response?.body),
      );
    }
  },
});
const headers = { "content-type": "application/x-www-form-urlencoded" };
await crawler.run([{ url: `${site}/login`, method: "POST", payload: "user=ann", headers }]);
