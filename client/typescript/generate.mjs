// Writes src/generated: the types of the protobuf files, and their schema as a module, which bundlers can follow.
import { execFileSync } from "node:child_process";
import { cpSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import protobuf from "protobufjs";

const output = "src/generated";
const files = readdirSync("../../proto/holdfast/v1").map((name) => `holdfast/v1/${name}`);

// These options match those in src/schema.ts.
const options = ["--longs=String", "--enums=String", "--defaults", "--oneofs", "--includeComments"];
const paths = ["--grpcLib=@grpc/grpc-js", "-I", "../../proto", "src", "-O", output];
rmSync(output, { recursive: true, force: true });
execFileSync("proto-loader-gen-types", [...options, ...paths, "--", ...files, "status.proto"], { stdio: "inherit" });

const root = new protobuf.Root();
/** @type {(origin: string, file: string) => string} */
root.resolvePath = (_, file) => (file === "status.proto" ? `src/${file}` : `../../proto/${file}`);
root.loadSync([...files, "status.proto"]).resolveAll();
writeFileSync(`${output}/schema.ts`, `export const schema: object = ${JSON.stringify(root.toJSON())};\n`);

// Duration and Timestamp come from Google's files, so the package carries their licence.
cpSync(createRequire(import.meta.url).resolve("protobufjs/google/LICENSE"), `dist/${output}/google/LICENSE`);
