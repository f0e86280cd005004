// http2.cjs PROGRAM ARGUMENT...: an HTTPS origin with HTTP/2 and gzip, and an HTTP/2 caller that abandons an upload.

const { readFileSync } = require("node:fs");
const http2 = require("node:http2");
const { setTimeout: sleep } = require("node:timers/promises");
const { gzipSync } = require("node:zlib");

const TEXT = Array.from({ length: 20000 }, (_, row) => `${row},${(row * 7919) % 10007}\n`).join("");
const FRESH = { "cache-control": "max-age=600", "content-type": "text/plain" };
const cutUrls = new Set();
const uploads = {};

async function receive(request) {
  let bytes = 0;
  for await (const chunk of request) bytes += chunk.length;
  return bytes;
}

const routes = {
  // Compresses the whole text, and answers a range with plain bytes, as Express does.
  "/text"(request, response) {
    const range = /^bytes=(\d+)-(\d+)$/.exec(request.headers.range ?? "");
    const headers = { ...FRESH, "accept-ranges": "bytes", vary: "accept-encoding" };
    if (range) {
      response.writeHead(206, { ...headers, "content-range": `bytes ${range[1]}-${range[2]}/${TEXT.length}` });
      response.end(TEXT.slice(Number(range[1]), Number(range[2]) + 1));
    } else if (request.headers["accept-encoding"]?.includes("gzip")) {
      response.writeHead(200, { ...headers, "content-encoding": "gzip" }).end(gzipSync(TEXT));
    } else {
      response.writeHead(200, headers).end(TEXT);
    }
  },

  // The first response to each URL stops after `bytes`.
  async "/cut"(request, response, query) {
    response.writeHead(200, { ...FRESH, ...(query.has("length") && { "content-length": TEXT.length }) });
    if (cutUrls.has(request.url)) return response.end(TEXT);
    cutUrls.add(request.url);
    response.write(TEXT.slice(0, Number(query.get("bytes"))));
    await sleep(200);
    response.destroy();
  },

  // Node ends the request's stream after a reset too, so only `aborted` tells a part from the whole.
  async "/upload"(request, response, query) {
    uploads[request.url] = "running";
    if (query.has("early")) response.end("accepted");
    const bytes = await receive(request).catch(() => null);
    uploads[request.url] = request.aborted || bytes === null ? "abandoned" : bytes;
    if (!query.has("early")) response.end(String(bytes));
  },

  "/uploads": (_, response) => response.end(JSON.stringify(uploads)),

  "/refuse": (_, response) => response.writeHead(401).end("the token has expired"),

  // Blocks the event loop, so that not even a ping is answered.
  "/busy"(_, response, query) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1000 * query.get("seconds"));
    response.end("report");
  },

  async "/slow"(request, response, query) {
    request.resume();
    if (query.has("events")) response.writeHead(200, { "content-type": "text/event-stream" }).write("data: hello\n\n");
    await sleep(1000 * query.get("seconds"));
    response.end("data: news\n\n");
  },
};

// With `onlyHttp2`, the handshake of an HTTP/1.1 client fails.
function serve(port, cert, key, onlyHttp2) {
  const options = { cert: readFileSync(cert), key: readFileSync(key), allowHTTP1: !onlyHttp2 };
  const server = http2.createSecureServer(options, (request, response) => {
    const url = new URL(request.url, "https://origin");
    routes[url.pathname](request, response, url.searchParams);
  });
  // Retires a connection after a few requests, as nginx does after `keepalive_requests`.
  server.on("session", (session) => {
    let streams = 0;
    session.on("stream", () => ++streams === 10 && session.close());
  });
  server.listen(Number(port), "127.0.0.1");
}

// Sends 30,000 bytes of a PUT, and resets the stream with NO_ERROR.
async function abandon(url, ca, length) {
  const { origin, pathname, search } = new URL(url);
  const session = http2.connect(origin, { ca: readFileSync(ca) });
  const headers = { ":method": "PUT", ":path": pathname + search, ...(length && { "content-length": length }) };
  const request = session.request(headers).on("error", () => {});
  request.write("x".repeat(30000));
  await sleep(500);
  request.destroy();
  await sleep(500);
  session.close();
}

const [program, ...parameters] = process.argv.slice(2);
({ serve, abandon })[program](...parameters);
