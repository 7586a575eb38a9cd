// Increments counters, and never twice, also while nodes fail. README.md lists the commands.

import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { ChannelCredentials } from "@grpc/grpc-js";
import { GrpcTransport } from "@protobuf-ts/grpc-transport";
import { MessageType, RepeatType, ScalarType } from "@protobuf-ts/runtime";
import { CacheClient } from "./larder/v1/cache.client.js";
import * as pb from "./larder/v1/cache.js";

const ENDPOINTS =
  process.env.LARDER_ENDPOINTS ?? "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420";
const MAX_CALLS = 3;
// Deadlines in milliseconds. A deadline covers all attempts that gRPC makes for one call.
const ONE_ATTEMPT = { timeout: 1_000 };
const ALL_ATTEMPTS = { timeout: 10_000 };
const TRANSIENT = ["UNAVAILABLE", "UNKNOWN", "DEADLINE_EXCEEDED"];

const connect = (configFile) => new GrpcTransport({
  host: `ipv4:${ENDPOINTS}`,
  channelCredentials: ChannelCredentials.createInsecure(),
  clientOptions: {
    "grpc.service_config": readFileSync(configFile, "utf8"),
    // A name for all nodes, because a list of addresses is not a valid authority.
    "grpc.default_authority": "larder",
    // A paused or unreachable node does not close its connections. Only pings detect it.
    "grpc.keepalive_time_ms": 2000,
    "grpc.keepalive_timeout_ms": 2000,
    "grpc.keepalive_permit_without_calls": 1,
  },
});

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

/** In a session, gRPC repeats a write. If gRPC gives up, the same request can be sent again. */
async function incrementOnce(cache, key, session) {
  const request = pb.IncrementRequest.create({ key, delta: 1n, session });
  for (let calls = 1; ; calls++) {
    try {
      await cache.increment(request, ALL_ATTEMPTS);
      return `applied ${calls}`;
    } catch (error) {
      // The error describes only the last attempt. An earlier one may have been applied.
      if (calls === MAX_CALLS || !TRANSIENT.includes(error.code)) return `unknown ${calls}`;
    }
  }
}

const transports = [connect("../retry-reads.json"), connect("../retry-all.json")];
const [cache, retrying] = transports.map((transport) => new CacheClient(transport));
const { session } =
  await retrying.openSession(pb.OpenSessionRequest.create(), ALL_ATTEMPTS).response;
let writes = 0n;
for await (const line of createInterface({ input: process.stdin })) {
  const [command, name = ""] = line.split(" ");
  const key = Buffer.from(name);
  if (command === "get") {
    const { value } = await cache.get(pb.GetRequest.create({ key }), ALL_ATTEMPTS).response;
    console.log(name, Buffer.from(value).toString() || "0");
  } else if (command === "incr") {
    console.log(name, await increment(cache, key));
  } else if (command === "incr-once") {
    const once = { session, sequence: ++writes, firstUnacknowledged: writes };
    console.log(name, await incrementOnce(retrying, key, once));
  } else {
    throw new Error(`cannot read "${line}"; use \`get KEY\`, \`incr KEY\` or \`incr-once KEY\``);
  }
}
transports.forEach((transport) => transport.close());
