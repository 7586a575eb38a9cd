//! SORT and SORT_RO: sort the elements of a list, set or sorted set. The options BY and GET name
//! other keys, which supply the weights and the returned values.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::{
    admission::{Collection, quota},
    planning::{
        command::{Command, Flag, Keys, Run},
        plan::Plan,
    },
    protocol::{
        arguments::{Arguments, integer},
        errors::{SYNTAX, WRONG_TYPE},
        reply::Reply,
    },
    service::CheckedTxn,
    state::{CollectionQuery, Event, Score, ValueType, Wanted},
    values::{
        elements::{INTEGER_SET_MEMBERS, sort_integers, store},
        operations::string,
        scores,
    },
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "sort",
        -2,
        Keys::Write,
        Run::Data(sort),
        "Sorts a list, set or sorted set, and can store the result",
    )
    .with(&[Flag::Dangerous]),
    Command::new("sort_ro", -2, Keys::Read, Run::Data(sort_ro), "Read-only form of SORT")
        .with(&[Flag::Dangerous]),
];

/// The pattern of BY or GET, such as `user:*->age`. The element replaces the star, which gives a
/// key. A `field` after the arrow means that this key is a hash.
#[derive(Clone)]
struct Pattern {
    before: Bytes,
    after: Bytes,
    field: Option<Bytes>,
}

impl Pattern {
    /// `None` if it has no star, so that it names no key.
    fn parse(text: &Bytes) -> Option<Self> {
        let star = text.iter().position(|byte| *byte == b'*')?;
        let after = text.slice(star + 1..);
        let arrow = after.windows(2).position(|two| two == b"->");
        let field = arrow.map(|at| after.slice(at + 2..)).filter(|field| !field.is_empty());
        let after = match (arrow, &field) {
            (Some(at), Some(_)) => after.slice(..at),
            _ => after,
        };
        Some(Self { before: text.slice(..star), after, field })
    }

    /// The value for an element, if its key is there and has the right type.
    fn value(&self, txn: &mut CheckedTxn<'_>, element: &[u8]) -> Result<Option<Bytes>, Reply> {
        let key = Bytes::from([&self.before[..], element, &self.after[..]].concat());
        let found = txn.get(&key)?;
        let Some(field) = &self.field else {
            let Some(value) = string(found).unwrap_or_default() else { return Ok(None) };
            return Ok(Some(
                value
                    .try_into_bytes()
                    .or_else(|paged| quota::reserve(paged.len()).map(|()| paged.into_bytes()))?,
            ));
        };
        if !found.is_some_and(|found| found.value_type.seen() == ValueType::Hash) {
            return Ok(None);
        }
        let wanted = Wanted::Fields(vec![field.clone()]);
        let query = CollectionQuery { value_type: ValueType::Hash, wanted };
        let picked = txn.query(&key, &query)?;
        Ok(picked.elements.into_iter().next().map(|(value, _)| value))
    }
}

/// One GET option: what the reply contains for each element.
enum Get {
    Element,
    /// `None` for a pattern without a star, which always yields nil.
    Value(Option<Pattern>),
}

#[derive(Default)]
struct Options {
    /// BY: the pattern of the keys that hold the weights. Without it, the element is its own
    /// weight.
    by: Option<Pattern>,
    /// Whether BY has a pattern without a star, such as `nosort`, which skips the sorting.
    keeps_order: bool,
    /// ALPHA: compares bytes instead of numbers.
    is_text: bool,
    is_descending: bool,
    /// LIMIT: the offset and the count.
    limit: Option<(i64, i64)>,
    get: Vec<Get>,
    /// STORE: the destination key.
    to: Option<Bytes>,
}

impl Options {
    fn parse(mut rest: &Arguments) -> Result<Self, Reply> {
        let mut options = Self::default();
        while let [name, after @ ..] = rest {
            rest = match (&name.to_ascii_lowercase()[..], after) {
                (b"asc", after) => {
                    options.is_descending = false;
                    after
                }
                (b"desc", after) => {
                    options.is_descending = true;
                    after
                }
                (b"alpha", after) => {
                    options.is_text = true;
                    after
                }
                (b"limit", [skip, count, after @ ..]) => {
                    options.limit = Some((integer(skip)?, integer(count)?));
                    after
                }
                (b"store", [to, after @ ..]) => {
                    options.to = Some(to.clone());
                    after
                }
                (b"by", [pattern, after @ ..]) => {
                    options.by = Pattern::parse(pattern);
                    options.keeps_order = options.by.is_none();
                    after
                }
                (b"get", [pattern, after @ ..]) => {
                    options.get.push(match &pattern[..] {
                        b"#" => Get::Element,
                        _ => Get::Value(Pattern::parse(pattern)),
                    });
                    after
                }
                _ => return Err(Reply::error(SYNTAX)),
            };
        }
        Ok(options)
    }

    /// Sorts the elements, and applies LIMIT.
    fn chosen(&self, txn: &mut CheckedTxn<'_>, all: &Collection) -> Result<Vec<Bytes>, Reply> {
        let (skip, count) = self.limit.unwrap_or((0, -1));
        let skip = usize::try_from(skip).unwrap_or(0).min(all.len());
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(all.len() - skip);
        if self.to.is_some() {
            // Before the sort, for which a full node may never have the memory.
            txn.check_elements(count.saturating_mul(self.get.len().max(1)))?;
        }
        let copied = |places| quota::collect(all.range(places).map(quota::copy));
        // A set has no defined order, so STORE sorts it alphabetically even with `BY nosort`.
        let is_set = all.value_type() == ValueType::Set;
        let by_name = self.keeps_order && is_set && self.to.is_some();
        if !self.keeps_order || by_name {
            let sorted = self.sorted(txn, copied(0..all.len())?, by_name)?;
            return Ok(sorted.into_iter().skip(skip).take(count).map(|(_, one)| one).collect());
        }
        if is_set && all.len() <= INTEGER_SET_MEMBERS {
            let mut members = copied(0..all.len())?;
            sort_integers(&mut members, |member| member);
            return Ok(members.into_iter().skip(skip).take(count).collect());
        }
        if self.is_descending && !is_set {
            let end = all.len() - skip;
            let mut elements = copied(end - count..end)?;
            elements.reverse();
            return Ok(elements);
        }
        Ok(copied(skip..skip + count)?)
    }

    /// Sorts the elements by their weights. `by_name` forces an alphabetical order.
    fn sorted(
        &self,
        txn: &mut CheckedTxn<'_>,
        elements: Vec<Bytes>,
        by_name: bool,
    ) -> Result<Vec<(Weight, Bytes)>, Reply> {
        quota::reserve(elements.len() * size_of::<(Weight, Bytes)>())?;
        let mut weighed = Vec::with_capacity(elements.len());
        for element in elements {
            quota::step(1)?;
            let weight = match &self.by {
                Some(pattern) => pattern.value(txn, &element)?,
                None => Some(element.clone()),
            };
            let weight = match weight {
                weight if self.is_text || by_name => Weight::Text(weight),
                None => Weight::Number(Score::default()),
                Some(text) if text.is_empty() => Weight::Number(Score::default()),
                Some(text) => Weight::Number(scores::parse(&text).ok_or_else(|| {
                    Reply::error("ERR One or more scores can't be converted into double")
                })?),
            };
            weighed.push((weight, element));
        }
        let order = |a: &(Weight, Bytes), b: &(Weight, Bytes)| {
            let order = a.cmp(b);
            if self.is_descending { order.reverse() } else { order }
        };
        let bytes = |(weight, element): &(Weight, Bytes)| match weight {
            Weight::Text(Some(text)) => text.len() + element.len(),
            _ => element.len(),
        };
        quota::sort_by(&mut weighed, bytes, order)?;
        Ok(weighed)
    }
}

/// The sort key of an element.
#[derive(PartialEq, Eq)]
enum Weight {
    Number(Score),
    Text(Option<Bytes>),
}

impl Weight {
    fn order(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Number(one), Self::Number(other)) => one.cmp(other),
            (Self::Text(one), Self::Text(other)) => one.cmp(other),
            (Self::Number(_), Self::Text(_)) => Ordering::Less,
            (Self::Text(_), Self::Number(_)) => Ordering::Greater,
        }
    }
}

impl PartialOrd for Weight {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Weight {
    fn cmp(&self, other: &Self) -> Ordering {
        self.order(other)
    }
}

fn sort(arguments: &Arguments) -> Result<Plan, Reply> {
    let options = Options::parse(&arguments[2..])?;
    let key = arguments[1].clone();
    Plan::optimistic([&arguments[1]], move |txn| {
        let elements = match txn.elements(&key)? {
            None => Vec::new(),
            Some(all)
                if [ValueType::List, ValueType::Set, ValueType::SortedSet]
                    .contains(&all.value_type()) =>
            {
                options.chosen(txn, &all)?
            }
            Some(_) => return Err(Reply::error(WRONG_TYPE)),
        };
        let gets = if options.get.is_empty() { &[Get::Element][..] } else { &options.get };
        let pairs = elements.iter().flat_map(|element| gets.iter().map(move |get| (element, get)));
        let found = quota::collect(pairs.map(|(element, get)| match get {
            Get::Element => Ok(Reply::Bulk(element.clone())),
            Get::Value(None) => Ok(Reply::Null),
            Get::Value(Some(pattern)) => pattern.value(txn, element).map(Reply::value),
        }))?;
        let Some(to) = &options.to else { return Ok(Reply::Array(found)) };
        let found = found.iter().map(|one| match one {
            Reply::Bulk(value) => (&value[..], Score::default()),
            _ => (&[][..], Score::default()),
        });
        store(txn, to, ValueType::List, Event::SortStore, found)
    })
}

fn sort_ro(arguments: &Arguments) -> Result<Plan, Reply> {
    if Options::parse(&arguments[2..])?.to.is_some() {
        return Err(Reply::error(SYNTAX));
    }
    sort(arguments)
}
