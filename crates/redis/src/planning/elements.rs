//! Plans that the commands on hashes, lists, sets and sorted sets share.

use bytes::Bytes;

use super::plan::Plan;
use crate::{
    protocol::{
        arguments::{Arguments, integer},
        errors::SYNTAX,
        reply::Reply,
    },
    state::{
        CollectionQuery, CollectionResult, Edit, Operation, Score, Take, TxnOperation, ValueType,
        Wanted, validate_key,
    },
    values::{
        combine::{Combination, all_elements, combined},
        elements::{ElementScan, positive, sort_integers},
        operations::next_typed,
        pattern::Pattern,
        scores,
    },
};

/// The most members of a sorted set that a scan returns whole, whatever its count is.
const SORTED_SCAN_MEMBERS: usize = 512;

impl Plan {
    /// An operation on elements. `reply` gets what it returned.
    fn on_elements(
        operation: TxnOperation,
        reply: impl FnOnce(CollectionResult) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        operation.keys().try_for_each(|key| validate_key(key))?;
        Ok(Self::operations(vec![operation], |outcomes| Ok(reply(next_typed(outcomes)?.0))))
    }

    /// Reads elements of a key.
    pub(crate) fn look(
        key: &Bytes,
        value_type: ValueType,
        wanted: Wanted,
        reply: impl FnOnce(CollectionResult) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        Self::on_elements(
            TxnOperation::Query(key.clone(), CollectionQuery { value_type, wanted }),
            reply,
        )
    }

    /// Scans the elements of a key. `reply` compares them with the pattern.
    pub(crate) fn scan(
        key: &Bytes,
        value_type: ValueType,
        scan: ElementScan,
        pattern: Pattern,
        reply: impl Fn(CollectionResult, &Pattern) -> Reply + Send + Sync + 'static,
    ) -> Result<Self, Reply> {
        let wanted = scan.wanted();
        if pattern.is_cheap() {
            return Self::look(key, value_type, wanted, move |result| reply(result, &pattern));
        }
        // Only a transaction has a quota while it makes its reply.
        let (own, look) = (key.clone(), CollectionQuery { value_type, wanted });
        Self::optimistic([key], move |txn| Ok(reply(txn.query(&own, &look)?, &pattern)))
    }

    /// Changes elements of a key.
    pub(crate) fn edit(
        key: &Bytes,
        value_type: ValueType,
        edit: Edit,
        reply: impl FnOnce(CollectionResult) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        let key = key.clone();
        Self::on_elements(TxnOperation::Write(Operation::Edit { key, value_type, edit }), reply)
    }

    /// Takes elements of a key.
    pub(crate) fn take(
        key: &Bytes,
        value_type: ValueType,
        take: Take,
        reply: impl FnOnce(CollectionResult) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        let key = key.clone();
        Self::on_elements(TxnOperation::Write(Operation::Take { key, value_type, take }), reply)
    }
}

/// The options of SSCAN and ZSCAN.
pub(crate) fn scan(arguments: &Arguments, value_type: ValueType) -> Result<Plan, Reply> {
    let mut scan = ElementScan::new(&arguments[2])?;
    let mut pattern = Pattern::all();
    for option in arguments[3..].chunks(2) {
        match (&option[0].to_ascii_lowercase()[..], option.get(1)) {
            (b"match", Some(value)) => pattern = Pattern::new(value)?,
            (b"count", Some(value)) => match integer(value)? {
                wanted @ 1.. => scan.count = wanted.unsigned_abs(),
                _ => return Err(Reply::error(SYNTAX)),
            },
            _ => return Err(Reply::error(SYNTAX)),
        }
    }
    Plan::scan(&arguments[1], value_type, scan, pattern, move |mut result, pattern| {
        let next = result.first();
        // Redis returns a small sorted set in the order of its scores, and libraries rely on that.
        if value_type == ValueType::SortedSet && result.elements.len() <= SORTED_SCAN_MEMBERS {
            result.elements.sort_unstable_by(|a, b| (a.1, &a.0).cmp(&(b.1, &b.0)));
        }
        if value_type == ValueType::Set {
            sort_integers(&mut result.elements, |(member, _)| member);
        }
        let mut found = Vec::new();
        for (member, score) in result.elements {
            if pattern.matches(&member) {
                found.push(Reply::Bulk(member));
                if value_type == ValueType::SortedSet {
                    found.push(Reply::bulk(scores::shown(score)));
                }
            }
        }
        scan.reply(next, found)
    })
}

/// SINTERCARD and ZINTERCARD.
pub(crate) fn count_common(
    keys: &[Bytes],
    options: &[Bytes],
    types: &'static [ValueType],
) -> Result<Plan, Reply> {
    let limit = match options {
        [] => 0,
        [limit, count] if limit.eq_ignore_ascii_case(b"limit") => {
            positive(count).map_err(|_| Reply::error("ERR LIMIT can't be negative"))?
        }
        _ => return Err(Reply::error(SYNTAX)),
    };
    let keys = keys.to_vec();
    Plan::optimistic([], move |txn| {
        let sets = all_elements(txn, &keys, types)?;
        let most = usize::try_from(limit).ok().filter(|most| *most > 0).unwrap_or(usize::MAX);
        Ok(combined(Combination::Intersection, &sets, most, |_, _| Score::default())?.len().into())
    })
}
