//! Reports the keyspaces that the settings declare, but that do not exist or are not spread, for
//! `larder check`.

use super::Router;
use crate::{error::Error, proto::link::MissingKeyspace};

impl Router {
    /// Records why a declared keyspace could not be created. `None` clears the reason.
    pub(crate) fn note_refusal(&self, name: &str, error: Option<&Error>) {
        if let Some(reason) = self.declared.lock().get_mut(name) {
            *reason = error.map(ToString::to_string).unwrap_or_default();
        }
    }

    /// The declared keyspaces that do not exist or are not spread, with the reasons. Empty except
    /// on shard 0, whose settings count. Only its leader knows the reasons.
    pub(super) fn missing_keyspaces(&self) -> Vec<MissingKeyspace> {
        let Some(node) = self.host.node().filter(|_| self.number == 0) else { return Vec::new() };
        let (declared, machine) = (self.declared.lock(), node.state().read());
        let missing = declared.iter().filter(|(name, _)| machine.keyspace_id(name).is_none());
        let unspread = self.obstacles.unspread.lock();
        let missing = missing.map(|one| (one, false)).chain(unspread.iter().map(|one| (one, true)));
        let named = |((name, reason), not_spread): ((&String, &String), bool)| MissingKeyspace {
            name: name.clone(),
            reason: reason.clone(),
            not_spread,
        };
        missing.map(named).collect()
    }
}
