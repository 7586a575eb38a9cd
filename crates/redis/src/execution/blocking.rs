//! Blocking commands, such as BLPOP.
//!
//! # Flow
//! 1. The client joins the queue of each of its keys (`node::wait_queues`).
//! 2. It looks at the state of this node. If a key has more elements than older clients of the
//!    queue wait for, it takes one like any other client.
//! 3. Otherwise it waits until the key changes, which the notifications of this node tell. They
//!    wake the oldest client, which wakes the next one once its own write cannot be overtaken.
//!    On a slow network, the leader's clients do not wait until the element is committed: their
//!    pops follow the batch that writes it into the log.
//!
//! So the leader knows nothing of clients that wait, and they keep their positions when it changes.
//! A client that has joined before it looks misses no element. XREAD and XREADGROUP wait in the
//! same way. XREAD takes nothing, so all clients of a queue get a new entry.
//!
//! # Invariants
//! - Clients of one node get the elements of a key in the order in which they came. Clients of
//!   other nodes may be faster, and pops in flight may change places when the leader changes.
//! - A client takes only what the older ones leave: `BLMPOP ... COUNT 3` leaves nothing of three.
//! - What was taken reaches its client, or goes back ([`put_back`]), whatever ends the connection.

mod elsewhere;
mod guards;
mod many_keys;
pub(crate) mod poll;
mod put_back;
pub(crate) mod taken;
pub(crate) mod unsent;
