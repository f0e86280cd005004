// socket_io.cjs PROGRAM ARGUMENT...: a Socket.IO server, and programs that use it and print their result as JSON.

const { Buffer } = require("node:buffer");
const { createServer } = require("node:http");

// Longer than the 4 s after which the proxy would serve a stored response.
const SILENCE_MS = 6000;

function serve(port) {
  const { Server } = require("socket.io");
  const http = createServer((_, response) => response.writeHead(404).end());
  new Server(http).on("connection", (socket) => {
    socket.on("echo", (value, reply) => reply(value));
    socket.on("push", (value) => setTimeout(() => socket.emit("pushed", value), SILENCE_MS));
  });
  http.listen(Number(port), "127.0.0.1");
}

async function converse(url, options) {
  const { io } = require("socket.io-client");
  const socket = io(url, { forceNew: true, ...options });
  const failure = new Promise((_, reject) => {
    socket.on("connect_error", reject);
    socket.on("disconnect", (reason) => reject(new Error(reason)));
  });
  const unlessFailed = (promise) => Promise.race([promise, failure]);
  const echo = (value) => unlessFailed(socket.emitWithAck("echo", value));
  let sessions = 0;
  socket.on("connect", () => sessions++);

  const echoes = [await echo(0)];
  socket.emit("push", "late");
  const pushed = await unlessFailed(new Promise((resolve) => socket.once("pushed", resolve)));
  echoes.push(await echo(1), await echo(2));
  const binary = (await echo(Buffer.from([0, 255]))).toString("hex");
  const transport = socket.io.engine.transport.name;
  socket.close();
  return { echoes, binary, pushed, transport, sessions };
}

async function exercise(url) {
  const [polling, upgraded] = await Promise.all([converse(url, { transports: ["polling"] }), converse(url, {})]);
  return { polling, default: upgraded };
}

async function script(url) {
  const response = await fetch(`${url}/socket.io/socket.io.js`);
  return (await response.text()).match(/Socket\.IO v[\d.]+/)[0];
}

const [program, ...rest] = process.argv.slice(2);
({ serve, exercise, script })[program](...rest)?.then((result) => console.log(JSON.stringify(result)));
