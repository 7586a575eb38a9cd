//! Computes the [`CostClass`] of a command or a transaction: a hash of the role, the command names
//! and the scripts. The node predicts by this class whether a request will be expensive.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    remote::message::{RemoteCommand, RemoteStep},
    script_calls::source,
};
use crate::{node::costs::CostClass, service::RoleId};

impl CostClass {
    /// The class of a command.
    pub(crate) fn of(role: RoleId, words: &[Bytes]) -> Self {
        Self::named(role, b"").and(words)
    }

    pub(crate) fn of_remote(role: RoleId, command: &RemoteCommand) -> Self {
        let name: &[u8] = if matches!(command, RemoteCommand::One(_)) { b"" } else { b"exec" };
        command.steps().iter().fold(Self::named(role, name), |class, step| match step {
            RemoteStep::Words(words) => class.and(words),
            RemoteStep::Script(script) => {
                Self { hash: xxh3_64_with_seed(&script.text, class.hash), has_script: true }
            }
            RemoteStep::Packed(_) => class.and(&[Bytes::from_static(b"many")]),
            RemoteStep::Replied(_) => class,
        })
    }

    /// Adds a command's name to the hash, and for a script also its text, SHA-1 or function name.
    fn and(self, words: &[Bytes]) -> Self {
        let is_script = source(words).is_some();
        let named = words.iter().take(1 + usize::from(is_script));
        let hash = named.fold(self.hash, |hash, word| xxh3_64_with_seed(word, hash));
        Self { hash, has_script: self.has_script || is_script }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::costs::Costs;

    #[test]
    fn two_measurements_change_a_prediction_and_only_that_of_their_class() {
        let class = |role, line: &'static str| {
            CostClass::of(role, &line.split(' ').map(Bytes::from).collect::<Vec<_>>())
        };
        let (costs, xadd) = (Costs::default(), class(RoleId::NODE, "xadd a * f v"));
        costs.note(xadd, true);
        assert!(!costs.is_expensive(xadd));
        costs.note(class(RoleId::NODE, "xadd b * g w"), true);
        assert!(costs.is_expensive(xadd));
        assert!(!costs.is_expensive(class(RoleId::STRANGER, "xadd a * f v")));
        let [one, other] = ["eval one 0", "eval other 0"].map(|line| class(RoleId::NODE, line));
        costs.note(one, false);
        assert!(!costs.is_expensive(one) && costs.is_expensive(other));
    }
}
