//! Keeps the new keys of a short queue while longer queues have older keys that nobody uses.
//!
//! Hands move in proportion to the lengths of their queues. So a short queue of new keys, such as a
//! small database, would give victims beside a long queue of old ones. Therefore a hand compares
//! its victim with the next victims of the other queues. If the queues with an older one are
//! together more than twice as long as its own, the oldest is evicted, and the hand waits.
//!
//! Always evicting the oldest would stop the hand of the longest queue, too. The keys behind that
//! hand would then keep their memory for ever, even if nobody used them again. And between
//! queues of similar length, the rule would lose hits.
//!
//! All of this is replicated state: a change needs a new feature level.

use super::{
    Keyspace,
    trees::{MOST_SWEPT, Queue, Trees},
    victims::ONE_QUEUE_LEVEL,
};
use crate::{Policy, map::Record};

/// A key is new, and replaces no victim, until the keys created after it are this fraction of its
/// queue (1/4). A hand that lingers among new keys would otherwise leave them less time to be read.
const NEW_PART: u64 = 4;

/// The key to evict instead of `victim`, and the id of its keyspace. `keyspaces` evict as one, and
/// `victim` is in the one with the id `own`. If there is such a key, [`Keyspace::hold_hand`] must
/// follow. `allowance` is that of each keyspace for its [young keys](super::youth).
pub(crate) fn older_victim<'a>(
    keyspaces: impl Iterator<Item = (u32, &'a Keyspace)> + Clone,
    own: u32,
    victim: &Record,
    allowance: u64,
    spared: impl Fn(&Record) -> bool,
) -> Option<(u32, Record)> {
    let (_, keyspace) = keyspaces.clone().find(|(id, _)| *id == own)?;
    let own_queue = KeyspaceQueue { id: own, keyspace, expires: victim.deadline().is_some() };
    let others = keyspaces
        .flat_map(|(id, keyspace)| {
            [false, true].map(|expires| KeyspaceQueue { id, keyspace, expires })
        })
        .filter(|queue| (queue.id, queue.expires) != (own, own_queue.expires) && queue.len() > 0);
    let (count, all_keys) =
        others.clone().fold((0, 0), |(count, keys), queue| (count + 1, keys + queue.len()));
    let outweighs = |keys: u64| keys > 2 * own_queue.len();
    if keyspace.feature_level < ONE_QUEUE_LEVEL || !outweighs(all_keys) {
        return None;
    }
    let mut keys = 0;
    // Orders of different keyspaces are unrelated, so the version gives the age.
    let older = others.filter_map(|queue| {
        let next = queue.next_victim(MOST_SWEPT / count, allowance)?;
        let is_older = next.version() < victim.version() && !spared(next);
        is_older.then(|| keys += queue.len()).map(|()| (queue.id, next))
    });
    let (id, oldest) = older.min_by_key(|(_, next)| next.version())?;
    outweighs(keys).then(|| (id, oldest.clone()))
}

/// The keys of a keyspace with a deadline, or those without. If the keyspace is divided, a random
/// partition stands for all.
#[derive(Clone, Copy)]
struct KeyspaceQueue<'a> {
    id: u32,
    keyspace: &'a Keyspace,
    expires: bool,
}

impl<'a> KeyspaceQueue<'a> {
    /// Its evictable keys.
    fn len(self) -> u64 {
        let sums = self.keyspace.sums_in_scope();
        match (self.expires, self.keyspace.policy) {
            (true, _) => sums.expiring,
            (false, Policy::AllKeys) => sums.keys - sums.expiring,
            (false, _) => 0,
        }
    }

    /// The first key without a mark among the `most` keys ahead of the hand, unless it is new. Only
    /// half of the queue is searched: the other keys have lost a mark too recently.
    fn next_victim(self, most: usize, allowance: u64) -> Option<&'a Record> {
        let nth = self.keyspace.random_key_number()?;
        let needs_deadline = self.keyspace.policy != Policy::AllKeys;
        let place = self.keyspace.place_of_nth(nth, needs_deadline);
        let trees = self.keyspace.trees(place)?;
        let young = self.keyspace.first_young(place, allowance)?;
        let Queue { records, hand } = if self.expires { &trees.expiring } else { &trees.lasting };
        let next = records.next_unmarked(*hand, young, most.min(records.len() / 2))?;
        (trees.next - next.order() > records.len() as u64 / NEW_PART).then_some(next)
    }
}

impl Keyspace {
    /// Moves a hand back to the victim that it has just passed, because an older key goes instead.
    pub(crate) fn hold_hand(&mut self, victim: &Record) {
        self.edit(self.place_of(victim.key()), |Trees { lasting, expiring, .. }| {
            let queue = if victim.deadline().is_some() { expiring } else { lasting };
            queue.hand = victim.order();
        });
    }
}
