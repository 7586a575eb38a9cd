//! Unions, intersections and differences of sorted sets, with weights.

use bytes::Bytes;

use crate::{
    admission::{Collection, quota},
    planning::{elements::count_common, plan::Plan},
    protocol::{
        arguments::{Arguments, integer},
        errors::SYNTAX,
        reply::Reply,
    },
    state::{Event, Score, ValueType},
    values::{
        combine::{Combination, all_elements, combined, share},
        elements::{counted_keys, members, store},
        scores::score,
    },
};

const SORTED_SET: ValueType = ValueType::SortedSet;

/// Sets count as sorted sets in which each member has the score 1.
const TYPES: &[ValueType] = &[ValueType::SortedSet, ValueType::Set];

/// What becomes of the scores of a member that is in several sorted sets.
#[derive(Debug, Clone, Copy)]
enum Aggregate {
    Sum,
    Least,
    Most,
}

/// Splits `numkeys key... option...` into keys and options. Without a key, Redis's error names the
/// command.
fn inputs<'a>(name: &[u8], arguments: &'a [Bytes]) -> Result<(&'a [Bytes], &'a [Bytes]), Reply> {
    if integer(&arguments[0])? < 1 {
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        return Err(Reply::Error(format!(
            "ERR at least 1 input key is needed for '{name}' command"
        )));
    }
    counted_keys(arguments)
}

/// The parsed arguments of a union, an intersection or a difference.
struct Union {
    how: Combination,
    keys: Vec<Bytes>,
    weights: Vec<f64>,
    aggregate: Aggregate,
    has_scores: bool,
}

impl Union {
    /// `name` is that of the command. `stores` is set for the STORE forms, which refuse WITHSCORES.
    fn parse(
        how: Combination,
        name: &[u8],
        arguments: &[Bytes],
        stores: bool,
    ) -> Result<Self, Reply> {
        let (keys, mut rest) = inputs(name, arguments)?;
        let mut union = Self {
            how,
            keys: keys.to_vec(),
            weights: vec![1.0; keys.len()],
            aggregate: Aggregate::Sum,
            has_scores: false,
        };
        let is_difference = how == Combination::Difference;
        while let [option, after @ ..] = rest {
            rest = match (&option.to_ascii_lowercase()[..], after) {
                (b"weights", _) if !is_difference && after.len() >= keys.len() => {
                    let (weights, after) = after.split_at(keys.len());
                    let weight = |text: &Bytes| {
                        let weight = score(text).map(Score::value);
                        weight.map_err(|_| Reply::error("ERR weight value is not a float"))
                    };
                    union.weights = weights.iter().map(weight).collect::<Result<_, _>>()?;
                    after
                }
                (b"aggregate", [how, after @ ..]) if !is_difference => {
                    union.aggregate = match &how.to_ascii_lowercase()[..] {
                        b"sum" => Aggregate::Sum,
                        b"min" => Aggregate::Least,
                        b"max" => Aggregate::Most,
                        _ => return Err(Reply::error(SYNTAX)),
                    };
                    after
                }
                (b"withscores", _) if !stores => {
                    union.has_scores = true;
                    after
                }
                _ => return Err(Reply::error(SYNTAX)),
            };
        }
        Ok(union)
    }

    /// The members in the order of their scores.
    fn members<'a>(&self, sets: &'a [Option<Collection>]) -> Result<Vec<(&'a [u8], Score)>, Reply> {
        let merge = |before: Option<Score>, (place, score): (usize, Score)| {
            let is_set = |set: &Collection| set.value_type() == ValueType::Set;
            let own = if sets[place].as_ref().is_some_and(is_set) { 1.0 } else { score.value() };
            // As in Redis, zero times infinity is 0, and so is the sum of both infinities.
            let weighted = Score::new(own * self.weights[place]).unwrap_or_default();
            match (before, self.aggregate) {
                (None, _) => weighted,
                (Some(before), Aggregate::Sum) => {
                    Score::new(before.value() + weighted.value()).unwrap_or_default()
                }
                (Some(before), Aggregate::Least) => before.min(weighted),
                (Some(before), Aggregate::Most) => before.max(weighted),
            }
        };
        let mut found = combined(self.how, sets, usize::MAX, merge)?;
        let order = |(a, one): &(&[u8], Score), (b, other): &(_, _)| (one, a).cmp(&(other, b));
        quota::sort_by(&mut found, |(member, _)| member.len(), order)?;
        Ok(found)
    }
}

fn combine(how: Combination, arguments: &Arguments) -> Result<Plan, Reply> {
    let union = Union::parse(how, &arguments[0], &arguments[1..], false)?;
    Plan::optimistic([], move |txn| {
        let sets = all_elements(txn, &union.keys, TYPES)?;
        let found = share(&union.members(&sets)?, union.has_scores)?;
        Ok(members(found, union.has_scores))
    })
}

pub(crate) fn zunion(arguments: &Arguments) -> Result<Plan, Reply> {
    combine(Combination::Union, arguments)
}

pub(crate) fn zinter(arguments: &Arguments) -> Result<Plan, Reply> {
    combine(Combination::Intersection, arguments)
}

pub(crate) fn zdiff(arguments: &Arguments) -> Result<Plan, Reply> {
    combine(Combination::Difference, arguments)
}

fn combine_and_store(how: Combination, arguments: &Arguments) -> Result<Plan, Reply> {
    let union = Union::parse(how, &arguments[0], &arguments[2..], true)?;
    let to = arguments[1].clone();
    Plan::optimistic([&arguments[1]], move |txn| {
        let sets = all_elements(txn, &union.keys, TYPES)?;
        let found = union.members(&sets)?;
        let event = match how {
            Combination::Intersection => Event::ZInterStore,
            Combination::Union => Event::ZUnionStore,
            Combination::Difference => Event::ZDiffStore,
        };
        store(txn, &to, SORTED_SET, event, found.into_iter())
    })
}

pub(crate) fn zunionstore(arguments: &Arguments) -> Result<Plan, Reply> {
    combine_and_store(Combination::Union, arguments)
}

pub(crate) fn zinterstore(arguments: &Arguments) -> Result<Plan, Reply> {
    combine_and_store(Combination::Intersection, arguments)
}

pub(crate) fn zdiffstore(arguments: &Arguments) -> Result<Plan, Reply> {
    combine_and_store(Combination::Difference, arguments)
}

pub(crate) fn zintercard(arguments: &Arguments) -> Result<Plan, Reply> {
    let (keys, options) = inputs(&arguments[0], &arguments[1..])?;
    count_common(keys, options, TYPES)
}
