//! Converts the absolute times of clients, as in `EXPIREAT`, to the replicated clock and back.
//!
//! The state keeps deadlines by the replicated clock, which never steps. Clients mean the
//! wall-clock time, here called the *date*, which may have been corrected. So commands use the
//! date, and their operations and outcomes are shifted by the difference.

use super::operations::Operations;
use crate::{
    protocol::reply::Reply,
    service::Completed,
    state::{CollectionQuery, Operation, Outcome, Ttl, TtlChange, TxnOperation, Wanted},
    time::UnixMillis,
};

impl Operations {
    /// Converts the deadlines in the operations to the replicated clock, and the times in their
    /// outcomes back to the date. The date is `ahead_ms` ahead of the replicated clock.
    pub(crate) fn by_date(mut self, ahead_ms: i64) -> Self {
        if ahead_ms == 0 {
            return self;
        }
        let has_dates: Vec<_> = self.list.iter().map(returns_deadlines).collect();
        for operation in &mut self.list {
            if let TxnOperation::Write(
                Operation::Set { ttl: Ttl::At(at), .. }
                | Operation::Touch { change: TtlChange::At(at), .. },
            ) = operation
            {
                *at = UnixMillis(at.0.saturating_sub(ahead_ms));
            }
        }
        let answer = self.answer;
        self.answer = Box::new(move |outcomes| {
            answer(&mut outcomes.zip(has_dates.into_iter().chain(std::iter::repeat(false))).map(
                |(Completed { mut outcome, ttl_clock }, has)| {
                    if let (Ok(Outcome::Collection(result)), true) = (&mut outcome, has) {
                        // -1 stands for a field without a TTL.
                        let deadlines = result.numbers.iter_mut().flatten().filter(|at| **at >= 0);
                        deadlines.for_each(|at| *at = date_of(UnixMillis(*at), ahead_ms).0);
                    }
                    if let Ok(Outcome::Got(Some(found))) = &mut outcome {
                        found.deadline = found.deadline.map(|at| date_of(at, ahead_ms));
                    }
                    Completed { outcome, ttl_clock: date_of(ttl_clock, ahead_ms) }
                },
            ))
        });
        self
    }
}

fn returns_deadlines(operation: &TxnOperation) -> bool {
    matches!(
        operation,
        TxnOperation::Query(_, CollectionQuery { wanted: Wanted::Deadlines(_), .. })
    )
}

/// The date at a time of the replicated clock.
pub(crate) fn date_of(clock: UnixMillis, ahead_ms: i64) -> UnixMillis {
    UnixMillis(clock.0.saturating_add(ahead_ms))
}

/// The reply of TIME: seconds and microseconds.
pub(crate) fn clock(UnixMillis(now): UnixMillis) -> Reply {
    let parts = [now.div_euclid(1000), now.rem_euclid(1000) * 1000];
    Reply::Array(parts.map(|part| Reply::bulk(part.to_string())).into())
}
