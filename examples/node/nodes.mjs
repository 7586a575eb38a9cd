// The connection to the nodes, which both programs use.

import { readFileSync } from "node:fs";
import { credentials, Metadata } from "@grpc/grpc-js";
import { GrpcTransport } from "@protobuf-ts/grpc-transport";

const ENDPOINTS =
  process.env.LARDER_ENDPOINTS ?? "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420";
const KEYS_DIR = process.env.LARDER_KEYS_DIR;
// The name in the nodes' certificate.
const NAME = process.env.LARDER_TLS_NAME ?? "larder";

/** TLS and a token, as the chart requires. Each call reads the token, because tokens rotate. */
function secure() {
  const token = credentials.createFromMetadataGenerator((_, done) => {
    const metadata = new Metadata();
    metadata.set("authorization", `Bearer ${readFileSync(`${KEYS_DIR}/token`, "utf8").trim()}`);
    done(null, metadata);
  });
  const tls = credentials.createSsl(readFileSync(`${KEYS_DIR}/ca.crt`));
  return credentials.combineChannelCredentials(tls, token);
}

/** Returns a transport with the service config in the file. */
export const connect = (configFile) => new GrpcTransport({
  // `ipv4:` takes no host names, and `dns:` only one.
  host: `${/^[\d.:,]+$/.test(ENDPOINTS) ? "ipv4" : "dns"}:${ENDPOINTS}`,
  channelCredentials: KEYS_DIR ? secure() : credentials.createInsecure(),
  clientOptions: {
    "grpc.service_config": readFileSync(configFile, "utf8"),
    // A name for all nodes, because a list of addresses is not a valid authority.
    "grpc.default_authority": NAME,
    "grpc.ssl_target_name_override": NAME,
    // A paused or unreachable node does not close its connections. Only pings detect it.
    "grpc.keepalive_time_ms": 2000,
    "grpc.keepalive_timeout_ms": 2000,
    "grpc.keepalive_permit_without_calls": 1,
    // By default, the pause between two attempts to connect grows to two minutes in an outage.
    "grpc.max_reconnect_backoff_ms": 1000,
  },
});
