//! The order in which clients give memory back to a node that nears its limit.
//!
//! | from | the node |
//! |---|---|
//! | [`Level::Tight`] | has stopped lending, and frees idle caches |
//! | [`Level::Short`] | reads less, ends idle connections beyond their part, and recalls loans |
//! | [`Level::Exhausted`] | also ends busy connections beyond it, and closes more clients |
//! | [`Level::Critical`] | closes any borrower |
//!
//! To recall loans, the node closes borrowers that stall, or that
//! [keep](Connection::set_keeps_loan) their loans between requests. From `Exhausted` on, it also
//! closes stalled clients without a loan, and borrowers that do not wait for the node. The largest
//! go first, and only as many as are needed.
//!
//! With a limit of 512 MiB, the four levels begin at 419, 451, 480 and 496 MiB in use.

use std::{
    cmp::Reverse,
    convert::Infallible,
    future::pending,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::{sync::watch, time::sleep};

use super::{Connection, GroupState, LOOK_INTERVAL, PortGroup, Shortage};
use crate::{
    admission::pool,
    memory::{self, Level, Pressure},
};

/// The bytes to free in addition to the excess, because other clients allocate meanwhile.
const MARGIN_BYTES: u64 = 8 << 20;
/// The most that an unfinished request or an unread reply takes without a loan or a permit.
const WAIT_BYTES: u64 = 16 * 1024;
/// The unread frames that a paused stream or a large reply normally has. They do not count.
const FEW_UNREAD: usize = 8;
/// The time between two measurements near the limit. The data can grow by 4 MiB meanwhile.
const QUICK_PAUSE: Duration = Duration::from_millis(20);

impl PortGroup {
    /// Keeps the budget and the connections within the free memory, if the node has a limit.
    pub async fn follow_memory(self) -> Infallible {
        while let Some(mut pressure) = memory::pressure(pool::starved_bytes()) {
            pressure.lendable = pressure.lendable.saturating_sub(pool::promised() / 2);
            self.0.relieve(pressure);
            let is_overdrawn = self.0.budget.lent_bytes() > pressure.lendable + pressure.tolerated;
            sleep(if is_overdrawn || pressure.level > Level::Ample {
                QUICK_PAUSE
            } else {
                LOOK_INTERVAL
            })
            .await;
        }
        pending().await
    }

    /// The level of memory pressure, sent at each measurement. For the owners of memory that no
    /// connection holds, who must free it themselves.
    pub fn memory_level(&self) -> watch::Receiver<Level> {
        self.0.level.subscribe()
    }
}

impl GroupState {
    /// Acts on one measurement: resizes the budget and, if memory is short, closes connections.
    fn relieve(&self, Pressure { level, lendable, tolerated, excess }: Pressure) {
        self.budget.resize(lendable);
        if lendable == 0 {
            self.spent.notify_waiters();
        }
        // At every level, so that stalled clients are already known once memory is short.
        self.begin_look();
        self.level.send_replace(level);
        if level < Level::Short {
            return;
        }
        self.ports().iter().for_each(|port| port.shed(level));
        // The bytes of loans to take back.
        let recalled =
            self.budget.lent_bytes().saturating_sub(tolerated).min(excess + MARGIN_BYTES);
        let (shortage, wanted) = match level {
            Level::Short => (Shortage::Loans, recalled),
            _ => (Shortage::Memory, excess + MARGIN_BYTES),
        };
        if wanted == 0 {
            return;
        }
        // Stalled clients go first, and then other borrowers.
        let freed = self.cut_largest(
            self.stalled(shortage),
            wanted,
            "its client does not read its replies or does not finish its request, and the node \
             needs the memory",
        );
        let may_go = |one: &Connection| match level {
            Level::Short => one.keeps_loan(),
            Level::Exhausted => one.keeps_loan() || !one.waits_for_node(),
            _ => true,
        };
        self.cut_largest(
            self.connections(|one| one.borrowed_bytes() > 0 && may_go(one)),
            recalled.saturating_sub(freed),
            "it has borrowed free memory, and the node needs that for its data",
        );
    }

    /// Closes connections, the largest first, until `wanted` bytes are free. Returns the bytes
    /// freed.
    fn cut_largest(&self, mut all: Vec<Arc<Connection>>, wanted: u64, why: &str) -> u64 {
        all.sort_by_cached_key(|one| Reverse(one.extra_bytes()));
        let mut freed = 0;
        for connection in all {
            if freed >= wanted {
                break;
            }
            freed += connection.extra_bytes();
            connection.cut_off(why);
        }
        freed
    }
}

impl Connection {
    /// The estimated bytes that the connection holds beyond its guaranteed memory: loans, a full
    /// send queue, unfinished requests and unread replies.
    pub(super) fn extra_bytes(&self) -> u64 {
        // A request with a permit arrives in guaranteed memory, perhaps slowed by a small window.
        let unfinished =
            self.unfinished.load(Relaxed).saturating_sub(self.held_requests.load(Relaxed));
        let unfinished = if self.is_link() { 0 } else { unfinished as u64 };
        let unread = self.unread_replies().saturating_sub(FEW_UNREAD) as u64;
        self.borrowed_bytes() as u64 + self.backlog_bytes() + (unfinished + unread) * WAIT_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Connections, stalls::STALL_LOOKS},
        *,
    };

    const MIB: u64 = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn each_level_takes_one_more_step() {
        let group = PortGroup::lending(1 << 30);
        let port = Connections::new(9, None, &group);
        let all = [(); 8].map(|()| port.open(([127, 0, 0, 1], 1).into()));
        let [small, large, keeper, unfinished, prompt, waiting, paused, permitted] = &all;
        let borrowers = [(small, 10), (large, 20), (keeper, 30), (prompt, 40), (waiting, 50)];
        let _loans = borrowers.map(|(one, mib)| {
            let mut loan = None;
            assert!(one.resize_loan(&mut loan, mib << 20));
            loan
        });
        let _waits = [small.wait(), large.wait(), paused.wait(), unfinished.wait_for_request()];
        let _arriving = (permitted.wait_for_request(), permitted.hold_request());
        let _requests = [keeper, waiting].map(Connection::request);
        keeper.set_keeps_loan(true);
        let relieve = async |level, excess_mib: u64, tolerated_mib: u64| {
            let (excess, tolerated) = (excess_mib * MIB, tolerated_mib * MIB);
            group.0.relieve(Pressure { level, lendable: 0, tolerated, excess });
            tokio::time::advance(LOOK_INTERVAL).await;
            String::from_iter(all.iter().map(|one| if one.cut.is_cancelled() { 'x' } else { '-' }))
        };
        for _ in 0..=STALL_LOOKS {
            assert_eq!(relieve(Level::Tight, 0, 0).await, "--------");
        }
        assert!(!group.can_lend(1) && *group.memory_level().borrow() == Level::Tight);
        assert_eq!(relieve(Level::Short, 99, 150).await, "--------", "so much is tolerated");
        assert_eq!(relieve(Level::Short, 1, 0).await, "-x------", "the largest is enough");
        assert_eq!(relieve(Level::Short, 99, 0).await, "xxx-----");
        assert_eq!(relieve(Level::Exhausted, 99, 0).await, "xxxxx---");
        assert_eq!(relieve(Level::Critical, 99, 0).await, "xxxxxx--");
    }
}
