// tus.cjs PROGRAM ARGUMENT...: a tus server, and programs that use it and print their result as JSON.

const { createHash } = require("node:crypto");
const { readFileSync } = require("node:fs");

const PART_BYTES = 1 << 20;

function serve(port, directory) {
  const { FileStore } = require("@tus/file-store");
  const { Server } = require("@tus/server");
  const datastore = new FileStore({ directory: `${directory}/files` });
  new Server({ path: "/files", datastore }).listen({ host: "127.0.0.1", port: Number(port) });
}

// Uploads the rest of a file, or only its next part. Returns the upload's URL, and the offset at which it resumed.
function send(file, options, { isPartial = false } = {}) {
  const { Upload } = require("tus-js-client");
  return new Promise((resolve, reject) => {
    let offset;
    const finish = () => resolve({ url: transfer.url, offset });
    const transfer = new Upload(readFileSync(file), {
      ...options,
      ...(isPartial && { chunkSize: PART_BYTES, onChunkComplete: () => transfer.abort().then(finish) }),
      // A retry would hide a wrong response.
      retryDelays: null,
      onBeforeRequest: (request) => {
        if (request.getMethod() === "PATCH") offset ??= Number(request.getHeader("Upload-Offset"));
      },
      onSuccess: finish,
      onError: reject,
    });
    transfer.start();
  });
}

async function upload(url, file) {
  return (await send(file, { endpoint: `${url}/files` })).url;
}

async function download(url) {
  const response = await fetch(url);
  if (!response.ok) throw new Error(`${url} returned ${response.status}`);
  return createHash("sha256")
    .update(await response.bytes())
    .digest("hex");
}

async function exercise(url, file) {
  const { Upload } = require("tus-js-client");
  const uploadUrl = (await send(file, { endpoint: `${url}/files` }, { isPartial: true })).url;
  // Each of these asks for the offset with HEAD.
  const second = await send(file, { uploadUrl }, { isPartial: true });
  const last = await send(file, { uploadUrl });
  const digest = await download(uploadUrl);
  await Upload.terminate(uploadUrl);
  const status = await send(file, { uploadUrl }).catch((error) => error.originalResponse.getStatus());
  return {
    "upload is below the base URL": uploadUrl.startsWith(`${url}/`),
    "offsets of the resumed parts": [second.offset, last.offset],
    download: digest,
    "resuming after termination": status,
  };
}

const [program, ...rest] = process.argv.slice(2);
({ serve, upload, download, exercise })[program](...rest)?.then((result) => console.log(JSON.stringify(result)));
