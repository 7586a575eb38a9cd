//! Records administrative commands and refusals, for all protocols.
//!
//! Commands are in the node's history and in the log, refusals in the log. The log target is
//! `audit`, which is on at every log level. No key, value or token is recorded.
//!
//! Anyone can cause refusals, as many as the network carries. So the first one of a kind is logged
//! at once, and further ones are counted and logged together.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    error::{Error, Rejection, Result},
    history::Kind,
    observe::Denial,
    service::{Access, ClusterView, Ctx, RoleId},
};

/// After a refusal, further ones of the same kind are only counted for this time.
const QUIET: Duration = Duration::from_secs(10);
/// The most kinds that are remembered. Roles and methods are far fewer.
const MAX_KINDS: usize = 10_000;

/// Records an administrative command that has ended. `subject` is what it changes, such as
/// "keyspace sessions". Clients repeat what a starting node refuses, so that is no event.
pub fn record_command<T>(
    command: &str,
    subject: String,
    caller: Ctx,
    done: &Result<T>,
    access: &Access,
    cluster: &dyn ClusterView,
) {
    let outcome = done.as_ref().err().map_or("done", |error| error.reason());
    let role = access.name(caller.role);
    let from = caller.from.map(|from| from.to_string()).unwrap_or_default();
    tracing::info!(target: "audit", command, subject, role, from, outcome, "command");
    let is_early =
        |error: &Error| matches!(error, Error::Starting(_) | Error::Rejected(Rejection::NotOpen));
    if done.as_ref().is_err_and(is_early) {
        return;
    }
    let (command, outcome) = (command.to_owned(), outcome.to_owned());
    cluster.record(Kind::Command { command, subject, from, outcome });
}

/// A request that was refused because a token or a right is missing.
#[derive(Debug, Clone, Copy)]
pub struct Refusal {
    /// The client's role; [`RoleId::STRANGER`] if it has proved none.
    pub role: RoleId,
    /// The method or command, or what it would have done.
    pub what: &'static str,
    /// The client's address, if it is known.
    pub from: Option<SocketAddr>,
    /// The reason.
    pub why: Denial,
}

/// For each kind of refusal: when one was last logged, and how many have followed since.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<HashMap<RefusalKind, (Instant, u64)>>);

/// The role, the method, and the label of the reason.
type RefusalKind = (RoleId, &'static str, &'static str);

impl Refusals {
    /// Logs a refusal, unless one of its kind was logged within `QUIET`. The line has the count of
    /// the refusals that were left out. `name` returns the role's name.
    pub(crate) fn log(&self, refusal: Refusal, name: impl FnOnce() -> String) {
        let Refusal { role, what, from, why } = refusal;
        let Some(further) = self.count((role, what, why.label()), Instant::now()) else { return };
        let (role, from) = (name(), from.map(tracing::field::display));
        let reason = why.label();
        tracing::warn!(target: "audit", role, method = what, from, reason, further, "refused");
    }

    /// How many refusals of the kind were not logged since the last one that was. `None` if this
    /// one is not logged either.
    fn count(&self, kind: RefusalKind, now: Instant) -> Option<u64> {
        let mut logged = self.0.lock();
        if logged.len() >= MAX_KINDS {
            logged.clear();
        }
        let Some((at, further)) = logged.get_mut(&kind) else {
            logged.insert(kind, (now, 0));
            return Some(0);
        };
        if now.duration_since(*at) < QUIET {
            *further += 1;
            return None;
        }
        *at = now;
        Some(std::mem::take(further))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_logged_every_ten_seconds() {
        let (refusals, now) = (Refusals::default(), Instant::now());
        let count = |what, seconds| {
            let kind = (RoleId::STRANGER, what, Denial::NoRight.label());
            refusals.count(kind, now + Duration::from_secs(seconds))
        };
        assert_eq!(
            [count("write", 0), count("write", 1), count("write", 9)],
            [Some(0), None, None]
        );
        assert_eq!(count("read", 9), Some(0), "another kind");
        assert_eq!([count("write", 10), count("write", 11)], [Some(2), None]);
        assert_eq!(count("write", 30), Some(1));
    }
}
