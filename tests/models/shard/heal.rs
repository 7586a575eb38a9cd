//! Liveness: from every reachable state, if messages arrive and no data is lost, one shard serves
//! each key, and it can move to each other shard. A keyspace that may be spread can be.

use std::{cell::RefCell, collections::HashMap};

use super::{
    bugs::Bug,
    model::{Moves, World},
    rules::{Access, Chunk, Claim, Table},
    shard_state::{Shard, index},
};

/// Whether the keyspace is served and can move from here.
pub(crate) fn heals(model: &Moves, world: &World) -> bool {
    // Past messages no longer matter, so many states share one future.
    type Future = Vec<(Table, u64)>;
    thread_local!(static KNOWN: RefCell<HashMap<Future, bool>> = RefCell::default());
    if !model.is_sound(world) {
        return true;
    }
    let future: Future = world.shards.iter().map(|s| (s.table.clone(), s.revision)).collect();
    if model.bug.is_none()
        && let Some(known) = KNOWN.with_borrow(|known| known.get(&future).copied())
    {
        return known;
    }
    let good = is_served_and_moves(model, world.shards.clone());
    if model.bug.is_none() {
        KNOWN.with_borrow_mut(|known| known.insert(future, good));
    }
    good
}

fn is_served_and_moves(model: &Moves, mut shards: Vec<Shard>) -> bool {
    // A decision can lead to a target that waits for a decision itself.
    (0..=shards.len()).for_each(|_| talk(model.bug, &mut shards));
    let Some(first) = only_server(&shards, 0) else { return false };
    if !model.keys().all(|key| moves(model, &shards, key)) {
        return false;
    }
    !model.spreads()
        || shards[first].is_spread()
        || Bug::spread(model.bug, &mut shards[first]) && is_served_and_moves(model, shards)
}

/// Whether a key is served, and can move to each other shard.
fn moves(model: &Moves, shards: &[Shard], key: usize) -> bool {
    let Some(source) = only_server(shards, key) else { return false };
    let (bug, part) = (model.bug, shards[source].part(key));
    (0..shards.len()).filter(|target| *target != source && model.may_move(part)).all(|target| {
        let mut shards = shards.to_vec();
        let revision = shards[target].revision;
        let to = shards[target].table.me.shard;
        Bug::freeze(bug, &mut shards[source], part, to, revision);
        let complete = shards[source].proposal(part).map(|proposal| proposal.freeze.number);
        let chunk = Chunk { part, run: u64::MAX, index: 0, complete };
        Bug::copy(bug, &mut shards[target].table, chunk);
        talk(bug, &mut shards);
        only_server(&shards, key) == Some(target)
    })
}

/// The shard that serves a key, if it is one and all others know it.
fn only_server(shards: &[Shard], key: usize) -> Option<usize> {
    let server = shards.iter().position(|shard| shard.access(key) == Access::Here)?;
    let (me, part) = (shards[server].table.me.shard, shards[server].part(key));
    let mut others = shards.iter().filter(|shard| shard.table.me.shard != me);
    others.all(|shard| shard.table.access(part) == Access::At(me)).then_some(server)
}

/// Each shard reports to each other one, asks for decisions, and tells what it knows. It divides
/// its records before it listens.
fn talk(bug: Option<Bug>, shards: &mut [Shard]) {
    for from in 0..shards.len() {
        for to in (0..shards.len()).filter(|to| *to != from) {
            let me = shards[from].table.me;
            let replaces = shards[to].table.clusters.get(&me.shard).copied();
            if replaces != Some(me.cluster)
                || shards[from].table.unheard.contains(&shards[to].table.me.shard)
            {
                Bug::admit(bug, &mut shards[to], Claim { from: me, replaces });
                let answer = shards[to].table.answer(me.cluster, shards[to].revision);
                shards[from].divide();
                Bug::hear(bug, &mut shards[from], answer);
            }
        }
    }
    for shard in 0..shards.len() {
        for part in shards[shard].parts() {
            if let Some(proposal) = shards[shard].proposal(part) {
                Bug::decide(bug, &mut shards[index(proposal.freeze.target)], proposal);
            }
        }
    }
    for from in 0..shards.len() {
        let Some(news) = shards[from].news() else { continue };
        for shard in shards.iter_mut().filter(|shard| shard.table.me != news.from) {
            shard.divide();
            Bug::learn(bug, shard, news.clone());
        }
    }
}
