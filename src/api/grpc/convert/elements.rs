//! Converts the messages for the elements of sets, sorted sets, lists, streams and hashes.
//!
//! Edit adds or removes elements, Take pops them, Look reads them, and Move renames or copies a
//! key. Set and Scan carry whole collections. All types share the message `Element`: for a hash
//! field, its `score` is the TTL in milliseconds, or 0 for none.

use std::ops::Bound;

use bytes::Bytes;

use super::{Convert, consistency, session};
use crate::{
    error::{Error, Result},
    proto::v1 as pb,
    service::{KeyspaceName, Read, ValuePart, Write, outcomes::ElementsOutcome},
    state::{
        CollectionQuery, Edit, Elements, End, Field, HashEdit, MAX_TXN_ANSWER_BYTES,
        ONE_ELEMENT_BYTES, Operation, Score, ScoreRule, Span, Take, Ttl, ValueType, Wanted,
        validate_key,
    },
    time::UnixMillis,
};

fn value_type(number: i32) -> Result<ValueType> {
    match pb::ElementsType::try_from(number) {
        Ok(pb::ElementsType::Set) => Ok(ValueType::Set),
        Ok(pb::ElementsType::SortedSet) => Ok(ValueType::SortedSet),
        Ok(pb::ElementsType::List) => Ok(ValueType::List),
        Ok(pb::ElementsType::Hash) => Ok(ValueType::Hash),
        Ok(pb::ElementsType::Stream) => Ok(ValueType::Stream),
        Ok(pb::ElementsType::Unspecified) | Err(_) => {
            Err(Error::Invalid("type must be SET, SORTED_SET, LIST, HASH or STREAM".into()))
        }
    }
}

fn score(value: f64) -> Result<Score> {
    Score::new(value)
        .ok_or_else(|| Error::Invalid("a score is not a number; choose another one".into()))
}

/// Packs the elements of a Set request into a value, and returns the value with its type.
pub(super) fn pack_elements(elements: &pb::Elements) -> Result<(Bytes, ValueType)> {
    let value_type = value_type(elements.r#type)?;
    if value_type == ValueType::Hash {
        let field = |one: &pb::Element| {
            let ttl = ttl(one)?.map(|ms| UnixMillis(i64::try_from(ms).unwrap_or(i64::MAX)));
            Ok(Field::to_element(&one.name, &one.value, ttl))
        };
        let fields = elements.elements.iter().map(field).collect::<Result<Vec<_>>>()?;
        // Ascending scores keep the fields in the order of the request.
        let scores = (0_u32..).map(|place| Score::new(place.into()).unwrap_or_default());
        let elements = fields.iter().map(|field| &field[..]).zip(scores);
        let value_type = ValueType::LargeHash;
        return Ok((Elements::pack_all(value_type, elements), value_type));
    }
    let elements = elements.elements.iter().map(|one| Ok((&one.value[..], score(one.score)?)));
    let elements = elements.collect::<Result<Vec<_>>>()?;
    Ok((Elements::pack_all(value_type, elements), value_type))
}

/// The milliseconds until a field expires; `None` if it does not.
fn ttl(field: &pb::Element) -> Result<Option<u64>> {
    match field.score {
        0.0 => Ok(None),
        ms if ms >= 1.0 => Ok(Some(ms as u64)),
        _ => Err(Error::Invalid(
            "the score of a hash field is its TTL, which must be 1 ms or more; leave it out for a \
             field that does not expire"
                .into(),
        )),
    }
}

/// The elements of a key in a scan's response. The TTLs of hash fields count from `ttl_clock`.
pub(in crate::api::grpc) fn elements(
    value_type: ValueType,
    elements: Vec<(Bytes, Score)>,
    ttl_clock: UnixMillis,
) -> pb::Elements {
    let r#type = match value_type {
        ValueType::SortedSet => pb::ElementsType::SortedSet,
        ValueType::List => pb::ElementsType::List,
        ValueType::LargeHash => pb::ElementsType::Hash,
        ValueType::Stream => pb::ElementsType::Stream,
        _ => pb::ElementsType::Set,
    };
    let element = |(value, score): (Bytes, Score)| match value_type {
        ValueType::LargeHash => field(&value, ttl_clock),
        _ => element(value, score),
    };
    pb::Elements { r#type: r#type.into(), elements: elements.into_iter().map(element).collect() }
}

fn element(value: Bytes, score: Score) -> pb::Element {
    pb::Element { value, score: score.value(), ..Default::default() }
}

/// The message for a packed hash field, with its remaining TTL as the score.
fn field(element: &Bytes, ttl_clock: UnixMillis) -> pb::Element {
    let Some((field, deadline)) = Field::of_element(element) else { return pb::Element::default() };
    // A field that is about to expire still exists.
    let ttl = deadline.map_or(0, |at| at.0.saturating_sub(ttl_clock.0).max(1));
    pb::Element {
        name: element.slice_ref(field.name),
        value: element.slice_ref(field.value),
        score: ttl as f64,
    }
}

/// The change of a hash that an Edit asks for.
fn hash_edit(edit: Option<pb::edit_request::Edit>) -> Result<HashEdit> {
    use pb::edit_request::Edit;
    match edit {
        Some(Edit::Add(list)) if list.elements.iter().any(|one| one.score != 0.0) => {
            let field = |one: pb::Element| {
                let ttl = ttl(&one)?.map_or(Ttl::Never, Ttl::After);
                Ok((one.name, Some(one.value), ttl))
            };
            Ok(HashEdit::Put(list.elements.into_iter().map(field).collect::<Result<_>>()?))
        }
        Some(Edit::Add(list)) => {
            let fields = list.elements.into_iter().map(|one| (one.name, one.value)).collect();
            Ok(HashEdit::Set { fields, if_absent: false })
        }
        Some(Edit::Remove(list)) => Ok(HashEdit::Delete(element_values(list))),
        _ => Err(Error::Invalid("a hash can only be edited by `add` and `remove`".into())),
    }
}

fn element_values(list: pb::ElementList) -> Vec<Bytes> {
    list.elements.into_iter().map(|element| element.value).collect()
}

fn places(places: &pb::Places) -> Span {
    Span::Places(places.first, places.last)
}

/// Converts a range of indexes or of scores.
fn span(part: Option<pb::Part>) -> Result<Span> {
    match part.and_then(|part| part.part) {
        Some(pb::part::Part::Places(part)) => Ok(places(&part)),
        Some(pb::part::Part::Scores(pb::Scores { lowest, highest })) => {
            Ok(Span::Scores(Bound::Included(score(lowest)?), Bound::Included(score(highest)?)))
        }
        None => Err(Error::Invalid("the part is empty; set places or scores".into())),
    }
}

impl Convert for pb::EditRequest {
    type Request = Write;

    fn convert(self) -> Result<Write> {
        use pb::edit_request::Edit as Wire;
        let pb::EditRequest { key, keyspace, r#type, edit, session: of_session } = self;
        validate_key(&key)?;
        let value_type = value_type(r#type)?;
        if value_type == ValueType::Hash {
            return Ok(Write {
                keyspace: KeyspaceName::try_from(keyspace)?,
                session: session(of_session)?,
                operation: Operation::EditHash { key, edit: hash_edit(edit)? },
            });
        }
        let push = |end, list| Edit::Push { end, elements: element_values(list), creates: true };
        let edit = match (edit, value_type) {
            (Some(Wire::Add(list)), ValueType::List | ValueType::Stream) => push(End::Last, list),
            (Some(Wire::Add(list)), ValueType::SortedSet) => {
                let member = |one: pb::Element| Ok((one.value, score(one.score)?));
                let members = list.elements.into_iter().map(member).collect::<Result<_>>()?;
                Edit::Score { members, rule: ScoreRule::default() }
            }
            (Some(Wire::Add(list)), _) => Edit::Add(element_values(list)),
            (Some(Wire::AddFirst(list)), _) => push(End::First, list),
            (Some(Wire::Remove(list)), _) => Edit::Remove(element_values(list)),
            (Some(Wire::AddScore(one)), _) => Edit::Increment {
                by: score(one.score)?,
                member: one.value,
                rule: ScoreRule::default(),
            },
            (Some(Wire::RemovePart(part)), _) => Edit::RemoveSpan(span(Some(part))?),
            (Some(Wire::Keep(kept)), _) => Edit::Trim(kept.first, kept.last),
            (None, _) => {
                return Err(Error::Invalid(
                    "the edit changes nothing; set one of add, add_first, remove, add_score, \
                     remove_part, keep"
                        .into(),
                ));
            }
        };
        Ok(Write {
            keyspace: KeyspaceName::try_from(keyspace)?,
            session: session(of_session)?,
            operation: Operation::Edit { key, value_type, edit },
        })
    }
}

impl Convert for pb::TakeRequest {
    type Request = Write;

    fn convert(self) -> Result<Write> {
        validate_key(&self.key)?;
        let (value_type, session) = (value_type(self.r#type)?, session(self.session)?);
        let end = if self.last { End::Last } else { End::First };
        // A session keeps the popped elements in its outcome, so its limit is lower.
        let most_bytes = if session.is_some() { ONE_ELEMENT_BYTES } else { MAX_TXN_ANSWER_BYTES };
        let take = Take {
            from: (value_type != ValueType::Set).then_some(end),
            count: self.count.max(1),
            seed: if value_type == ValueType::Set { rand::random() } else { 0 },
            most_bytes: most_bytes as u64,
            to: (!self.to.is_empty()).then_some((self.to, End::Last)),
        };
        let keyspace = KeyspaceName::try_from(self.keyspace)?;
        Ok(Write {
            keyspace,
            session,
            operation: Operation::Take { key: self.key, value_type, take },
        })
    }
}

impl Convert for pb::MoveRequest {
    type Request = Write;

    fn convert(self) -> Result<Write> {
        let pb::MoveRequest { from, to, keyspace, copy: copies, session: of_session } = self;
        validate_key(&from)?;
        validate_key(&to)?;
        Ok(Write {
            keyspace: KeyspaceName::try_from(keyspace)?,
            session: session(of_session)?,
            operation: Operation::Transfer { from, to, copies },
        })
    }
}

impl Convert for pb::LookRequest {
    type Request = Read;

    fn convert(self) -> Result<Read> {
        use pb::look_request::Look as Wire;
        validate_key(&self.key)?;
        let value_type = value_type(self.r#type)?;
        let all = |limit| if limit == 0 { u64::MAX } else { limit };
        let wanted = match self.look {
            Some(Wire::Part(part)) if self.count_only => Wanted::Count(span(Some(part))?),
            Some(Wire::Part(part)) => Wanted::Elements {
                span: span(Some(part))?,
                backwards: self.reverse,
                skip: 0,
                most: all(self.limit),
            },
            Some(Wire::Members(list)) => Wanted::Members(element_values(list)),
            Some(Wire::Rank(member)) => Wanted::Rank { member, backwards: self.reverse },
            None => {
                return Err(Error::Invalid(
                    "the look reads nothing; set one of part, members, rank".into(),
                ));
            }
        };
        let look = CollectionQuery { value_type, wanted };
        if !look.is_valid()
            || value_type == ValueType::Hash && !matches!(look.wanted, Wanted::Count(_))
        {
            return Err(Error::Invalid(
                "values of this type do not support this read: only sorted sets have scores and \
                 ranks, lists have no members, and the fields of a hash can only be counted"
                    .into(),
            ));
        }
        Ok(Read {
            keyspace: KeyspaceName::try_from(self.keyspace)?,
            key: self.key,
            look: Some(look),
            part: ValuePart::Whole,
            consistency: consistency(self.read)?,
        })
    }
}

/// The response to an Edit, a Take, a Look or a Move.
pub(in crate::api::grpc) fn elements_response(
    header: Option<pb::ResponseHeader>,
    outcome: ElementsOutcome,
    _: UnixMillis,
) -> pb::ElementsResponse {
    let (number, elements) = match outcome {
        ElementsOutcome::Collection(picked) => (picked.first(), picked.elements),
        ElementsOutcome::Hash(edited) => (Some(edited.result), Vec::new()),
    };
    let elements = elements.into_iter().map(|(value, score)| element(value, score)).collect();
    pb::ElementsResponse { header, number, elements }
}
