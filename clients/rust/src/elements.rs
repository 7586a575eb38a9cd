//! Sets, sorted sets, lists and large hashes.

use bytes::Bytes;

use super::{
    Client, ClientError, Compare, Consistency, Header, SetOptions, SetResult,
    ops::Access,
    types::{read_options, set_request},
};
use crate::proto::v1::{self as pb, edit_request, look_request, part};

/// The type of a value that consists of elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ElementsType {
    /// Members in no order, each once.
    Set,
    /// Members by score, then by their bytes, each once.
    SortedSet,
    /// Elements in an order of their own.
    List,
    /// Fields of a hash, which may have more than 1 MiB. They can only be set, removed and counted.
    Hash,
    /// Entries of a stream, which Redis clients write and read. `cache.proto` describes their
    /// bytes.
    Stream,
}

/// An element of a set, a sorted set or a list.
#[derive(Debug, Clone)]
pub struct Element {
    /// Its bytes, at most as many as a value may have.
    pub value: Bytes,
    /// Its score in a sorted set. In a hash, the milliseconds until the field expires, or 0 if it
    /// does not.
    pub score: f64,
    /// Its name, which only the field of a hash has.
    pub name: Bytes,
}

impl PartialEq for Element {
    /// Scores are equal if their bits are.
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
            && self.name == other.name
            && self.score.total_cmp(&other.score).is_eq()
    }
}

impl Eq for Element {}

impl Element {
    /// An element without a score.
    pub fn new(value: impl Into<Bytes>) -> Self {
        Self::scored(value, 0.0)
    }

    /// A member of a sorted set.
    pub fn scored(value: impl Into<Bytes>, score: f64) -> Self {
        Self { value: value.into(), score, name: Bytes::new() }
    }

    /// A field of a hash.
    pub fn field(name: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { name: name.into(), ..Self::new(value) }
    }
}

/// A part of a list or of a sorted set.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Part {
    /// From one index or rank to another, both inclusive. They count from 0. Negative ones count
    /// from the end: the last one is -1.
    Places(i64, i64),
    /// Members whose scores are between these, both inclusive.
    Scores(f64, f64),
}

impl Part {
    /// All elements.
    pub const ALL: Self = Self::Places(0, -1);

    fn wire(self) -> pb::Part {
        let part = match self {
            Self::Places(first, last) => part::Part::Places(pb::Places { first, last }),
            Self::Scores(lowest, highest) => part::Part::Scores(pb::Scores { lowest, highest }),
        };
        pb::Part { part: Some(part) }
    }
}

/// A change of some elements.
#[derive(Debug, Clone, PartialEq)]
pub enum Edit {
    /// Adds members, sets the scores of present ones, or adds elements to the end of a list.
    Add(Vec<Element>),
    /// Adds elements to the start of a list, one after another.
    AddFirst(Vec<Element>),
    /// Removes members of a set or of a sorted set.
    Remove(Vec<Bytes>),
    /// Adds to the score of a member, which is 0 for a new one.
    AddScore(Element),
    /// Removes a part of a sorted set.
    RemovePart(Part),
    /// Trims a list to the elements from one index to another, like `LTRIM`.
    Keep(i64, i64),
}

/// A read of elements.
#[derive(Debug, Clone, PartialEq)]
pub enum Look {
    /// The elements of a part.
    Part(Part),
    /// The elements of a part, from the last to the first. Indexes then count from the end.
    Reversed(Part),
    /// How many elements a part has.
    Count(Part),
    /// The given members that exist, with their scores.
    Members(Vec<Bytes>),
    /// A member of a sorted set, and its rank by score.
    Rank(Bytes),
}

/// Options of [`Client::take`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TakeOptions {
    /// Take from the end of a list, or the highest scores.
    pub last: bool,
    /// The most elements; 0 means 1.
    pub count: u64,
    /// Move the element to the end of this list; empty to only return it.
    pub to: Bytes,
}

/// The result of an operation on elements.
#[derive(Debug, Clone, PartialEq)]
pub struct ElementsResult {
    /// The revision and node of the answer.
    pub header: Header,
    /// The number of new, removed or found elements, the length of the list, or a rank.
    pub number: Option<i64>,
    /// Elements that were read or taken, or the member with its new score.
    pub elements: Vec<Element>,
}

impl From<ElementsType> for pb::ElementsType {
    fn from(kind: ElementsType) -> Self {
        match kind {
            ElementsType::Set => Self::Set,
            ElementsType::SortedSet => Self::SortedSet,
            ElementsType::List => Self::List,
            ElementsType::Hash => Self::Hash,
            ElementsType::Stream => Self::Stream,
        }
    }
}

impl From<pb::ElementsType> for ElementsType {
    fn from(kind: pb::ElementsType) -> Self {
        match kind {
            pb::ElementsType::Set | pb::ElementsType::Unspecified => Self::Set,
            pb::ElementsType::SortedSet => Self::SortedSet,
            pb::ElementsType::List => Self::List,
            pb::ElementsType::Hash => Self::Hash,
            pb::ElementsType::Stream => Self::Stream,
        }
    }
}

impl From<Element> for pb::Element {
    fn from(Element { value, score, name }: Element) -> Self {
        Self { value, score, name }
    }
}

impl From<pb::Element> for Element {
    fn from(pb::Element { value, score, name }: pb::Element) -> Self {
        Self { value, score, name }
    }
}

impl From<pb::ElementsResponse> for ElementsResult {
    fn from(answer: pb::ElementsResponse) -> Self {
        Self {
            header: answer.header.into(),
            number: answer.number,
            elements: answer.elements.into_iter().map(Element::from).collect(),
        }
    }
}

fn list(elements: Vec<Element>) -> pb::ElementList {
    pb::ElementList { elements: elements.into_iter().map(pb::Element::from).collect() }
}

fn names(names: Vec<Bytes>) -> pb::ElementList {
    list(names.into_iter().map(Element::new).collect())
}

/// All elements of a key, for a Set.
pub(super) fn whole(kind: ElementsType, elements: Vec<Element>) -> pb::Elements {
    let r#type = pb::ElementsType::from(kind).into();
    pb::Elements { r#type, elements: list(elements).elements }
}

impl Client {
    /// Changes elements of a key. A missing key has none, and a key that loses its last one is
    /// deleted.
    ///
    /// ```no_run
    /// # use larder_client::{Client, ClientError, Edit, Element, ElementsType, TakeOptions};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let job = Edit::Add(vec![Element::new("resize picture 7")]);
    /// client.edit("jobs", ElementsType::List, job).await?;
    /// // A worker takes each job exactly once, whatever happens to the leader.
    /// let worker = client.exactly_once();
    /// let taken = worker.take("jobs", ElementsType::List, TakeOptions::default()).await?;
    /// assert_eq!(taken.elements[0].value, "resize picture 7");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::set`], and `WRONG_TYPE` if the key has a value of another type.
    pub async fn edit(
        &self,
        key: impl Into<Bytes>,
        kind: ElementsType,
        edit: Edit,
    ) -> Result<ElementsResult, ClientError> {
        use edit_request::Edit as Wire;
        let edit = match edit {
            Edit::Add(elements) => Wire::Add(list(elements)),
            Edit::AddFirst(elements) => Wire::AddFirst(list(elements)),
            Edit::Remove(members) => Wire::Remove(names(members)),
            Edit::AddScore(element) => Wire::AddScore(element.into()),
            Edit::RemovePart(part) => Wire::RemovePart(part.wire()),
            Edit::Keep(first, last) => Wire::Keep(pb::Places { first, last }),
        };
        let request = pb::EditRequest {
            key: key.into(),
            keyspace: self.keyspace.to_string(),
            r#type: pb::ElementsType::from(kind).into(),
            edit: Some(edit),
            session: None,
        };
        self.send(Access::Write, request, |answer| Ok(answer.into())).await
    }

    /// Removes elements of a key and returns them, or moves one to another list. With
    /// [`Client::exactly_once`], a lost response loses no element.
    ///
    /// # Errors
    /// As [`Client::edit`].
    pub async fn take(
        &self,
        key: impl Into<Bytes>,
        kind: ElementsType,
        options: TakeOptions,
    ) -> Result<ElementsResult, ClientError> {
        let request = pb::TakeRequest {
            key: key.into(),
            keyspace: self.keyspace.to_string(),
            r#type: pb::ElementsType::from(kind).into(),
            last: options.last,
            count: options.count,
            to: options.to,
            session: None,
        };
        self.send(Access::Write, request, |answer| Ok(answer.into())).await
    }

    /// Reads elements of a key.
    ///
    /// # Errors
    /// As [`Client::get`], and `WRONG_TYPE` if the key has a value of another type.
    pub async fn look(
        &self,
        key: impl Into<Bytes>,
        kind: ElementsType,
        look: Look,
    ) -> Result<ElementsResult, ClientError> {
        use look_request::Look as Wire;
        let count_only = matches!(look, Look::Count(_));
        let reverse = matches!(look, Look::Reversed(_));
        let look = match look {
            Look::Part(part) | Look::Reversed(part) | Look::Count(part) => Wire::Part(part.wire()),
            Look::Members(members) => Wire::Members(names(members)),
            Look::Rank(member) => Wire::Rank(member),
        };
        let request = pb::LookRequest {
            key: key.into(),
            keyspace: self.keyspace.to_string(),
            read: read_options(Consistency::Linearizable)?,
            r#type: pb::ElementsType::from(kind).into(),
            look: Some(look),
            count_only,
            reverse,
            limit: 0,
        };
        let access = Access::Read(Consistency::Linearizable);
        self.send(access, request, |answer| Ok(answer.into())).await
    }

    /// Replaces whatever a key has by elements.
    ///
    /// # Errors
    /// As [`Client::set_with`].
    pub async fn set_elements(
        &self,
        key: impl Into<Bytes>,
        kind: ElementsType,
        elements: Vec<Element>,
        options: SetOptions,
    ) -> Result<SetResult, ClientError> {
        let request = set_request(&self.keyspace, key.into(), Bytes::new(), options)?;
        let request = pb::SetRequest { elements: Some(whole(kind, elements)), ..request };
        self.send(Access::Write, request, |answer| Ok(answer.into())).await
    }

    /// As [`Client::rename`], but only if the first key exists, and the second one does not unless
    /// `replace` is set. Returns the new version of the second key; `None` if nothing was changed.
    ///
    /// # Errors
    /// As [`Client::set`].
    pub async fn rename_if(
        &self,
        from: impl Into<Bytes>,
        to: impl Into<Bytes>,
        replace: bool,
    ) -> Result<Option<u64>, ClientError> {
        self.rename_and_add((from.into(), to.into()), replace, None).await
    }

    /// As [`Client::rename_if`]. The same transaction adds one more element to the renamed key.
    ///
    /// # Errors
    /// As [`Client::set`].
    #[doc(hidden)]
    pub async fn rename_and_add(
        &self,
        (from, to): (Bytes, Bytes),
        replace: bool,
        last: Option<(ElementsType, Element)>,
    ) -> Result<Option<u64>, ClientError> {
        use pb::batch_operation::Operation;
        let mut compares = vec![Compare::exists(from.clone()).into()];
        compares.extend((!replace).then(|| Compare::absent(to.clone()).into()));
        let add = last.map(|(kind, element)| {
            Operation::Edit(pb::EditRequest {
                key: to.clone(),
                r#type: pb::ElementsType::from(kind).into(),
                edit: Some(edit_request::Edit::Add(list(vec![element]))),
                ..Default::default()
            })
        });
        let rename = Operation::Move(pb::MoveRequest { from, to, ..Default::default() });
        let then = [Some(rename), add].into_iter().filter(Option::is_some);
        let request = pb::TxnRequest {
            keyspace: self.keyspace.to_string(),
            compares,
            then: then.map(|operation| pb::BatchOperation { operation }).collect(),
            otherwise: Vec::new(),
            session: None,
        };
        let read = |answer: pb::TxnResponse| {
            // All changes of a transaction have its revision.
            let revision = answer.header.map_or(0, |header| header.revision);
            Ok(answer.succeeded.then_some(revision))
        };
        self.send(Access::Write, request, read).await
    }

    /// Gives the value and the time to live of a key to another one, which loses its own. With
    /// `copy`, the first key stays. Returns whether it exists.
    ///
    /// # Errors
    /// As [`Client::set`].
    pub async fn rename(
        &self,
        from: impl Into<Bytes>,
        to: impl Into<Bytes>,
        copy: bool,
    ) -> Result<bool, ClientError> {
        let request = pb::MoveRequest {
            from: from.into(),
            to: to.into(),
            keyspace: self.keyspace.to_string(),
            copy,
            session: None,
        };
        let read = |answer: pb::ElementsResponse| Ok(answer.number == Some(1));
        self.send(Access::Write, request, read).await
    }
}
