//! The primaries of a Redis Cluster and their hash slots, as one node tells them in CLUSTER NODES.

use std::ops::RangeInclusive;

use crate::{net::HostPort, state::SLOTS};

/// One node's view of its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SlotMap {
    /// The nodes that have slots, sorted by their first slot.
    pub(crate) primaries: Vec<Primary>,
    /// All nodes, also the replicas.
    pub(crate) nodes: Vec<HostPort>,
    /// The node that has replied.
    pub(crate) myself: Option<HostPort>,
    /// A slot that this node migrates or imports. Other nodes do not show that.
    migrating: Option<u16>,
}

/// A node that has slots. `SlotMap::parse` also uses it for the other nodes, with no slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Primary {
    /// Its host is empty if the node does not know it.
    pub(crate) server: HostPort,
    /// Its `cluster-announce-hostname`.
    pub(super) hostname: Option<String>,
    /// Whether it is the node that has replied.
    pub(super) is_myself: bool,
    slots: Vec<RangeInclusive<u16>>,
}

impl SlotMap {
    /// Each line has an id, `ip:port@port,hostname`, flags, and from the ninth word on the slots:
    /// `5`, `0-5460`, or `[5->-ID]` and `[5-<-ID]` during a migration.
    pub(crate) fn parse(nodes: &str) -> Self {
        let mut primaries: Vec<_> = nodes.lines().filter_map(Primary::parse).collect();
        let all = primaries.iter().map(|node| node.server.clone()).collect();
        let myself = primaries.iter().find(|node| node.is_myself).map(|node| node.server.clone());
        primaries.retain(|node| !node.slots.is_empty());
        primaries.sort_by_key(|primary| *primary.slots[0].start());
        let marks = nodes.split_whitespace().filter_map(|word| word.strip_prefix('['));
        let migrating = marks.filter_map(|mark| mark.split('-').next()?.parse().ok()).next();
        Self { primaries, nodes: all, myself, migrating }
    }

    /// The index of the primary with this slot.
    pub(crate) fn owner(&self, slot: u16) -> Option<usize> {
        self.primaries.iter().position(|one| one.slots.iter().any(|range| range.contains(&slot)))
    }

    /// Why an import would miss keys, and what to do.
    pub(super) fn problem(&self) -> Option<String> {
        if let Some(slot) = self.migrating {
            return Some(format!(
                "is migrating hash slot {slot}; wait until redis-cli --cluster check finds no \
                 open slot"
            ));
        }
        let mut unowned = (0..SLOTS).filter(|slot| self.owner(*slot).is_none());
        let first = unowned.next()?;
        Some(format!(
            "has no primary for {} of its {SLOTS} hash slots, such as slot {first}; repair it with \
             redis-cli --cluster fix, or import each primary without --cluster",
            unowned.count() + 1
        ))
    }

    /// Whether both maps divide the slots in the same way.
    pub(super) fn has_same_slots(&self, other: &Self) -> bool {
        let (ours, theirs) = (self.primaries.iter(), other.primaries.iter());
        ours.map(|one| &one.slots).eq(theirs.map(|one| &one.slots))
    }
}

impl Primary {
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<_> = line.split_whitespace().collect();
        let range = |word: &&str| {
            let (first, last) = word.split_once('-').unwrap_or((word, word));
            Some(first.parse().ok()?..=last.parse().ok()?)
        };
        let slots: Vec<_> = words.get(8..)?.iter().filter_map(range).collect();
        let mut names = words[1].split(',');
        let (host, port) = names.next()?.split('@').next()?.rsplit_once(':')?;
        Some(Self {
            server: HostPort { host: host.into(), port: port.parse().ok()? },
            hostname: names.next().filter(|name| !name.is_empty()).map(Into::into),
            is_myself: words[2].split(',').any(|flag| flag == "myself"),
            slots,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: &str = "\
        b2 ::1:6380@16380,,shard-id=7 master - 0 1 2 connected 5461-10922 10924\n\
        a1 10.0.0.1:6379@16379,one myself,master - 0 0 1 connected 0-5460 10923 10925-16383\n\
        c3 10.0.0.3:6379@16379 slave b2 0 1 2 connected\n\
        d4 10.0.0.4:6379@16379 master - 0 1 2 connected\n";

    #[test]
    fn each_slot_has_its_primary() {
        let map = SlotMap::parse(NODES);
        let shown = |one: &Primary| (one.server.to_string(), one.hostname.clone(), one.is_myself);
        assert_eq!(
            map.primaries.iter().map(shown).collect::<Vec<_>>(),
            [
                ("10.0.0.1:6379".into(), Some("one".into()), true),
                ("[::1]:6380".into(), None, false)
            ]
        );
        let owners = [0, 5461, 10_923, 10_924, 16_383].map(|slot| map.owner(slot).unwrap());
        assert_eq!((owners, map.problem()), ([0, 1, 0, 1, 0], None));
    }

    #[test]
    fn open_and_missing_slots_are_problems() {
        for (old, new, part) in [
            ("10925-16383", "10925-16383 [77->-b2]", "migrating hash slot 77"),
            ("10925-16383", "10925-16383 [6000-<-b2]", "migrating hash slot 6000"),
            ("10925-16383", "10935-16383", "10 of its 16384 hash slots, such as slot 10925"),
            (NODES, "nonsense", "16384 of its"),
        ] {
            let problem = SlotMap::parse(&NODES.replace(old, new)).problem().unwrap();
            assert!(problem.contains(part), "{problem}");
        }
    }
}
