// Increments counters, and never twice, also while nodes fail. README.md lists the commands.

import { createInterface } from "node:readline";
import { MessageType, RepeatType, ScalarType } from "@protobuf-ts/runtime";
import { CacheClient } from "./larder/v1/cache.client.js";
import * as pb from "./larder/v1/cache.js";
import { connect } from "./nodes.mjs";

const MAX_CALLS = 3;
// Deadlines in milliseconds. A deadline covers all attempts that gRPC makes for one call.
const ONE_ATTEMPT = { timeout: 1_000 };
const ALL_ATTEMPTS = { timeout: 10_000 };
const TRANSIENT = ["UNAVAILABLE", "UNKNOWN", "DEADLINE_EXCEEDED"];

// grpc-js does not decode an error's details. These are the fields that `notApplied` reads.
const text = { kind: "scalar", T: ScalarType.STRING };
const Any = new MessageType("google.protobuf.Any", [
  { no: 1, name: "type_url", ...text },
  { no: 2, name: "value", kind: "scalar", T: ScalarType.BYTES },
]);
const Status = new MessageType("google.rpc.Status", [
  { no: 3, name: "details", kind: "message", repeat: RepeatType.UNPACKED, T: () => Any },
]);
const ErrorInfo = new MessageType("google.rpc.ErrorInfo", [
  { no: 2, name: "domain", ...text },
  { no: 3, name: "metadata", kind: "map", K: ScalarType.STRING, V: text },
]);

function notApplied(error) {
  const status = Buffer.from(error.meta?.["grpc-status-details-bin"] ?? "", "base64");
  return Status.fromBinary(status).details
    .filter(({ typeUrl }) => typeUrl.endsWith("/google.rpc.ErrorInfo"))
    .map(({ value }) => ErrorInfo.fromBinary(value))
    .some(({ domain, metadata }) => domain === "larder" && metadata.applied === "NO");
}

/** Without a session, a write is repeated only if Larder says that it was not applied. */
async function increment(cache, key) {
  for (let calls = 1; ; calls++) {
    try {
      await cache.increment(pb.IncrementRequest.create({ key, delta: 1n }), ONE_ATTEMPT);
      return `applied ${calls}`;
    } catch (error) {
      if (!notApplied(error)) return `unknown ${calls}`;
      if (calls === MAX_CALLS || !TRANSIENT.includes(error.code)) return `not-applied ${calls}`;
    }
  }
}

// The cluster forgets a session after 10 idle minutes. This program leaves it a minute earlier.
const SESSION_IDLE_MS = 9 * 60_000;
let session = null;

/** The next number in the session. Opens one if there is none. */
async function nextNumber(cache) {
  if (!session || performance.now() - session.usedAt > SESSION_IDLE_MS) {
    const opened = await cache.openSession(pb.OpenSessionRequest.create(), ALL_ATTEMPTS).response;
    session = { id: opened.session, writes: 0n };
  }
  session.usedAt = performance.now();
  const sequence = ++session.writes;
  return { session: session.id, sequence, firstUnacknowledged: sequence };
}

/** In a session, gRPC repeats a write. If gRPC gives up, the same request can be sent again. */
async function incrementOnce(cache, key) {
  const request = pb.IncrementRequest.create({ key, delta: 1n, session: await nextNumber(cache) });
  for (let calls = 1; ; calls++) {
    try {
      await cache.increment(request, ALL_ATTEMPTS);
      return `applied ${calls}`;
    } catch (error) {
      // The session has expired. Only later writes may use a new one.
      if (error.code === "ABORTED") session = null;
      // The error describes only the last attempt. An earlier one may have been applied.
      if (calls === MAX_CALLS || !TRANSIENT.includes(error.code)) return `unknown ${calls}`;
    }
  }
}

const transports = [connect("../retry-reads.json"), connect("../retry-all.json")];
const [cache, retrying] = transports.map((transport) => new CacheClient(transport));
for await (const line of createInterface({ input: process.stdin })) {
  const [command, name = ""] = line.split(" ");
  const key = Buffer.from(name);
  if (command === "get") {
    const { value } = await cache.get(pb.GetRequest.create({ key }), ALL_ATTEMPTS).response;
    console.log(name, Buffer.from(value).toString() || "0");
  } else if (command === "incr") {
    console.log(name, await increment(cache, key));
  } else if (command === "incr-once") {
    console.log(name, await incrementOnce(retrying, key));
  } else {
    throw new Error(`cannot read "${line}"; use \`get KEY\`, \`incr KEY\` or \`incr-once KEY\``);
  }
}
transports.forEach((transport) => transport.close());
