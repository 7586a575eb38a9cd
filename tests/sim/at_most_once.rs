//! The judge of writes without a session. A node may send one again after a change of the leader,
//! but it takes effect at most once.

use rand::random;

use super::rig::Rig;
use crate::{
    harness::{Installation, PATIENCE, only, within},
    shards::support::{dump, increment, text},
};

const KEYSPACE: &str = "2";
const PREFIX: &str = "once-";

/// Increments a new key through each node. A fault may hold the writes back until it ends.
pub fn begin(rig: &mut Rig) {
    for client in rig.all.nodes().map(only) {
        let request = increment(KEYSPACE, &format!("{PREFIX}{}", random::<u64>()), None);
        rig.requests.spawn(async move { drop(client.send(within(PATIENCE / 4, request)).await) });
    }
}

pub async fn judge(all: &Installation) {
    for entry in dump(&all.at(0), KEYSPACE).await {
        let (key, value) = (text(&entry.key), text(&entry.value));
        assert!(!key.starts_with(PREFIX) || value == "1", "one increment of {key} gave {value}");
    }
}
