//! Lends the free memory of a node to its clients.
//!
//! Each use of memory has a small guaranteed part, so that it makes progress on a full node
//! (`permits`). Beyond that, all uses borrow from this budget. Its size is measured, so
//! memory that nobody has declared makes it smaller. [`super::pressure`] takes loans back.
//!
//! The budget is half of the free memory, measured every 100 ms. An open MULTI, or a Redis command
//! above 1.5 MiB, borrows only while twice `client_bytes` of the budget remain. So on a full node
//! it waits instead. HTTP/2 windows, connections and long requests take no loans, but follow the
//! same measurement.
//!
//! # Invariants
//! - Nobody waits for a loan. So holding one cannot cause a deadlock.
//! - An address gets at most three quarters of the budget.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;

use super::{Connection, PortGroup};
use crate::admission::audit;

/// The memory that clients may borrow, and their loans.
#[derive(Debug, Default)]
pub(super) struct Budget {
    /// The most bytes of all loans together. It stays 0 on a node without a memory limit.
    bytes: AtomicUsize,
    lent: Mutex<Lent>,
}

#[derive(Debug, Default)]
struct Lent {
    total: usize,
    by_address: HashMap<IpAddr, usize>,
}

impl Budget {
    pub(super) fn resize(&self, bytes: u64) {
        self.bytes.store(usize::try_from(bytes).unwrap_or(usize::MAX), Relaxed);
    }

    pub(super) fn lent_bytes(&self) -> u64 {
        self.lent.lock().total as u64
    }

    pub(super) fn can_lend(&self, bytes: usize) -> bool {
        let rest = self.bytes.load(Relaxed).checked_sub(bytes);
        rest.is_some_and(|rest| self.lent.lock().total <= rest)
    }

    fn lend(&self, address: IpAddr, bytes: usize) -> bool {
        let most = self.bytes.load(Relaxed);
        if bytes > most {
            return false;
        }
        let mut lent = self.lent.lock();
        let of_address = lent.by_address.get(&address).map_or(bytes, |before| before + bytes);
        let fits = lent.total + bytes <= most && of_address <= most - most / 4;
        if fits {
            lent.total += bytes;
            lent.by_address.insert(address, of_address);
        }
        fits
    }

    fn take_back(&self, address: IpAddr, bytes: usize) {
        let mut lent = self.lent.lock();
        lent.total -= bytes;
        match lent.by_address.get_mut(&address) {
            Some(of_address) if *of_address > bytes => *of_address -= bytes,
            _ => drop(lent.by_address.remove(&address)),
        }
    }
}

impl PortGroup {
    /// Whether the budget could lend `bytes` more. For memory that belongs to no single client.
    pub fn can_lend(&self, bytes: usize) -> bool {
        self.0.budget.can_lend(bytes)
    }

    /// Ports whose clients may borrow so many bytes, for tests.
    #[cfg(test)]
    pub(crate) fn lending(bytes: usize) -> Self {
        let group = Self::default();
        group.0.budget.resize(bytes as u64);
        group
    }
}

impl Connection {
    /// Changes a loan to `bytes`. If the budget has no more, returns false, and the loan stays as
    /// it was. A link from another shard gets none, because closing it to recall the loan would
    /// fail many clients.
    pub fn resize_loan(self: &Arc<Self>, loan: &mut Option<Loan>, bytes: usize) -> bool {
        let has = Loan::bytes_of(loan);
        if bytes == 0 {
            *loan = None;
        } else if bytes <= has {
            loan.iter_mut().for_each(|loan| loan.repay(has - bytes));
        } else if !self.is_link() && self.port.group.budget.lend(self.address.ip(), bytes - has) {
            audit::allow(bytes - has);
            self.borrowed.fetch_add(bytes - has, Relaxed);
            loan.get_or_insert_with(|| Loan { connection: Arc::clone(self), bytes }).bytes = bytes;
        } else {
            return false;
        }
        true
    }

    /// Notes whether it has a loan that the end of a request does not repay.
    pub fn set_keeps_loan(&self, keeps: bool) {
        self.keeps_loan.store(keeps, Relaxed);
    }

    pub(super) fn keeps_loan(&self) -> bool {
        self.keeps_loan.load(Relaxed)
    }

    /// The bytes of all its loans.
    pub(super) fn borrowed_bytes(&self) -> usize {
        self.borrowed.load(Relaxed)
    }
}

/// Free memory that a connection has borrowed, until this is dropped.
pub struct Loan {
    connection: Arc<Connection>,
    bytes: usize,
}

impl Loan {
    /// The size of a loan; 0 if there is none.
    pub fn bytes_of(loan: &Option<Self>) -> usize {
        loan.as_ref().map_or(0, |loan| loan.bytes)
    }

    /// Adds another loan of the same connection.
    pub fn merge(loan: &mut Option<Self>, more: Option<Self>) {
        match (loan.as_mut(), more) {
            (Some(loan), Some(mut more)) => {
                debug_assert!(
                    Arc::ptr_eq(&loan.connection, &more.connection),
                    "a loan moves to another connection"
                );
                loan.bytes += std::mem::take(&mut more.bytes);
            }
            (None, more) => *loan = more,
            (Some(_), None) => {}
        }
    }

    fn repay(&mut self, bytes: usize) {
        if bytes > 0 {
            self.bytes -= bytes;
            self.connection.borrowed.fetch_sub(bytes, Relaxed);
            self.connection.port.group.budget.take_back(self.connection.address.ip(), bytes);
        }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.repay(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_gets_three_quarters_on_all_ports_together() {
        let group = PortGroup::lending(100);
        let [first, second, other] =
            [1, 1, 2].map(|last| Connection::alone_in(&group, [10, 0, 0, last]));
        let [mut one, mut two, mut three] = [None, None, None];
        assert!(first.resize_loan(&mut one, 60) && !second.resize_loan(&mut two, 16));
        assert!(second.resize_loan(&mut two, 15) && !other.resize_loan(&mut three, 26));
        assert!(other.resize_loan(&mut three, 25) && !group.can_lend(1));
        assert!(!first.resize_loan(&mut one, usize::MAX) && Loan::bytes_of(&one) == 60);

        group.0.budget.resize(0);
        assert!(first.resize_loan(&mut one, 10), "a loan can always shrink");
        assert_eq!(first.borrowed_bytes(), 10);
        drop((one, two, three));
        let lent = group.0.budget.lent.lock();
        assert_eq!((lent.total, lent.by_address.len(), first.borrowed_bytes()), (0, 0, 0));
    }
}
