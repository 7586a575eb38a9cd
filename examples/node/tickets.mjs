// Sells the tickets of a concert, also while nodes of the cluster fail.

import { setTimeout as sleep } from "node:timers/promises";
import { status } from "@grpc/grpc-js";
import { CacheClient } from "./larder/v1/cache.client.js";
import * as pb from "./larder/v1/cache.js";
import { LocksClient } from "./larder/v1/lock.client.js";
import { LockRequest, UnlockRequest } from "./larder/v1/lock.js";
import { connect } from "./nodes.mjs";

const TICKETS = Array.from({ length: 5000 }, (_, number) =>
  `concert/ticket/${String(number).padStart(4, "0")}`);

// gRPC repeats a failed call, at another node if necessary. The first attempt may have been
// applied, so each write below is in a session, or changes nothing the second time.
const transport = connect("../retry-all.json");
const cache = new CacheClient(transport);
const locks = new LocksClient(transport);

const bytes = (text) => Buffer.from(text);
const ifAbsent = { condition: { oneofKind: "ifAbsent", ifAbsent: true } };
// A node or a proxy has interrupted the watch. This program sets no deadline, and cancels the watch
// only at its end.
const RESUMABLE = ["UNAVAILABLE", "UNKNOWN", "INTERNAL", "CANCELLED", "DEADLINE_EXCEEDED"];

/** The tickets that are sold after the revision, until the sale is closed. */
async function sold(revision) {
  const ranges = [{ prefix: bytes("concert/ticket/") }, { key: bytes("concert/closed") }];
  const tickets = [];
  const end = new AbortController();
  let after = { revision };
  while (true) {
    // Any node continues after the last position, so each change arrives once and in order.
    const watch = cache.watch(pb.WatchRequest.create({ ranges, after }), { abort: end.signal });
    try {
      for await (const { changes, position } of watch.responses) {
        for (const { entry } of changes) {
          const key = Buffer.from(entry.key).toString();
          if (key === "concert/closed") {
            end.abort();
            return tickets;
          }
          tickets.push(key);
        }
        after = position;
      }
    } catch (error) {
      if (!RESUMABLE.includes(error.code)) throw error;
    }
    await sleep(200);
  }
}

/** Sells tickets on one stream. If it breaks, a new stream sells those without an answer. */
async function sell(tickets) {
  const unsold = new Map(tickets.map((ticket, index) => [BigInt(index + 1), ticket]));
  while (unsold.size > 0) {
    const stream = cache.pipeline();
    for (const [id, ticket] of unsold) {
      const set = { key: bytes(ticket), value: bytes("bob"), condition: ifAbsent };
      stream.requests.send(
        pb.PipelineRequest.create({ id, operation: { oneofKind: "set", set } }));
    }
    stream.requests.complete();
    try {
      for await (const { id, result } of stream.responses) {
        // If the condition fails, an earlier stream has sold the ticket.
        if (result.oneofKind === "set" || result.error.reason === "CONDITION_FAILED") {
          unsold.delete(id);
        } else if (![status.UNAVAILABLE, status.UNKNOWN].includes(result.error.code)) {
          throw new Error(result.error.message);
        }
      }
    } catch (error) {
      if (error.code !== "UNAVAILABLE") throw error;
    }
  }
}

// Every answer names a revision of the cluster's state. The watch misses nothing after it.
const begin = await cache.deletePrefix(
  pb.DeletePrefixRequest.create({ prefix: bytes("concert/") })).response;
const seen = sold(begin.header.revision);

// In a session, each numbered write is applied exactly once, however often it is sent.
const { session } = await cache.openSession(pb.OpenSessionRequest.create()).response;
let writes = 0n;
const once = () => ({ session, sequence: ++writes, firstUnacknowledged: writes });

// A condition: only the first seller sets the price.
await cache.set(pb.SetRequest.create(
  { key: bytes("concert/price"), value: bytes("20"), condition: ifAbsent, session: once() }));

// A time to live: the reservation ends after a minute, on all nodes at once.
const [reserved, ann] = [bytes("concert/reserved"), bytes("ann")];
await cache.set(pb.SetRequest.create({ key: reserved, value: ann, ttlMs: 60_000n }));

// A transaction: if Ann still has the reservation, both writes are applied, else none.
await cache.txn(pb.TxnRequest.create({
  compares: [{ key: reserved, test: { oneofKind: "value", value: ann } }],
  then: [
    { operation: { oneofKind: "delete", delete: { key: reserved } } },
    { operation: { oneofKind: "set", set: { key: bytes(TICKETS[0]), value: ann } } },
  ],
  session: once(),
}));

// A lock: one seller at a time, until it unlocks or the time ends.
const name = bytes("concert/seller");
const { held, token } = await locks.lock(LockRequest.create(
  { name, ttlMs: 60_000n, waitMs: 10_000n, session: once() })).response;
if (!held) throw new Error("another seller has the lock");

await sell(TICKETS.slice(1));

// The lock's token: a seller that has lost the lock without noticing can no longer write.
const { succeeded } = await cache.txn(pb.TxnRequest.create({
  compares: [{ key: name, test: { oneofKind: "lockToken", lockToken: token } }],
  then: [{ operation: { oneofKind: "set", set: { key: bytes("concert/closed") } } }],
  session: once(),
})).response;
if (!succeeded) throw new Error("the lock was lost");
await locks.unlock(UnlockRequest.create({ name, token, session: once() })).response;

const found = (await seen).sort();
if (found.length !== TICKETS.length || found.some((ticket, i) => ticket !== TICKETS[i])) {
  throw new Error(`the watch saw ${found.length} sales of ${TICKETS.length} tickets`);
}
console.log(`sold ${TICKETS.length} tickets; the watch saw each of them once`);
transport.close();
