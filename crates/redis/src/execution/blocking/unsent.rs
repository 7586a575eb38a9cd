//! The reply to a pop that does not block, until the socket has taken it.
//!
//! Such a pop may take any route, and another node may have encoded its reply. So the elements are
//! read from the reply, and only if they must go back.

use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::{
    put_back::{PutBack, put_back},
    taken::Writer,
};
use crate::{
    commands::table,
    planning::{command::Run, plan::Plan, wait::Aim},
    protocol::{arguments::number, reply::Reply, request::copied},
    service::DeletionWatch,
    session::client::Client,
    state::{CollectionResult, Operation, Score, TxnOperation, ValueType},
    values::scores,
};

/// A pop with its reply.
pub(crate) struct UnsentPop {
    writer: Writer,
    command: Vec<Bytes>,
    reply: Reply,
    revision: u64,
    /// About its memory.
    pub(crate) bytes: usize,
}

impl UnsentPop {
    /// The client's [last write](Client::last_write). `None` if the reply has no elements.
    pub(crate) fn new(
        client: &Client,
        command: &[Bytes],
        reply: &Reply,
        deletions: Option<Arc<DeletionWatch>>,
    ) -> Option<Self> {
        let has_elements = match reply {
            Reply::Null | Reply::NullArray => false,
            Reply::Array(items) => !items.is_empty(),
            Reply::Pairs(pairs) | Reply::Entries(pairs) => !pairs.is_empty(),
            // A null or an empty array has one line.
            Reply::Encoded(all) => all.split_inclusive(|byte| *byte == b'\n').nth(1).is_some(),
            other => !other.is_error(),
        };
        let words: usize = command.iter().map(|word| size_of::<Bytes>() + word.len()).sum();
        has_elements.then(|| Self {
            writer: client.writer(deletions),
            // The arguments share the read buffer.
            command: copied(command),
            reply: reply.clone(),
            revision: client.last_write,
            bytes: size_of::<Self>() + words + reply.value_bytes(),
        })
    }

    /// Puts back the elements of these pops, which are in the order in which they ran.
    pub(crate) fn put_back(pops: Vec<Self>) {
        if !pops.is_empty() {
            put_back(pops.into_iter().filter_map(taken));
        }
    }
}

/// What a pop has taken.
fn taken(UnsentPop { writer, command, reply, revision, .. }: UnsentPop) -> Option<PutBack> {
    let mut texts = Vec::new();
    add_texts(reply, &mut texts);
    let mut texts = texts.into_iter();
    let (key, value_type, take) = match table::find(&command[0])?.run {
        Run::Waiting(parse) => {
            let wait = parse(&command).ok()?;
            let Aim::Take(take, _) = wait.aim else { return None };
            (texts.next()?, wait.value_type, take)
        }
        Run::Data(plan) => {
            let Plan::Operations(mut plan) = plan(&command).ok()? else { return None };
            let TxnOperation::Write(Operation::Take { key, value_type, take }) = plan.list.pop()?
            else {
                return None;
            };
            (key, value_type, take)
        }
        _ => return None,
    };
    let next = || match value_type {
        ValueType::List => Some((texts.next()?, Score::default())),
        ValueType::SortedSet => Some((texts.next()?, scores::parse(&texts.next()?)?)),
        _ => None,
    };
    let picked =
        CollectionResult { numbers: Vec::new(), elements: std::iter::from_fn(next).collect() };
    writer.taken(key, value_type, &take, revision, picked).put_back.take()
}

/// Adds the strings and scores of a reply, in their order.
fn add_texts(reply: Reply, texts: &mut Vec<Bytes>) {
    match reply {
        Reply::Bulk(text) => texts.push(text),
        Reply::Double(text) => texts.push(text.into()),
        Reply::Array(items) => items.into_iter().for_each(|item| add_texts(item, texts)),
        Reply::Pairs(pairs) | Reply::Entries(pairs) => {
            pairs.into_iter().flat_map(<[_; 2]>::from).for_each(|item| add_texts(item, texts));
        }
        Reply::Encoded(mut rest) => {
            while let Some(end) = rest.iter().position(|byte| *byte == b'\r') {
                let line = rest.split_to(end);
                rest.advance(2);
                let length = || usize::try_from(number(&line.slice(1..))?).ok();
                if line.starts_with(b",") {
                    texts.push(line.slice(1..));
                } else if let Some(length) = line.starts_with(b"$").then(length).flatten() {
                    texts.push(rest.split_to(length));
                    rest.advance(2);
                }
            }
        }
        _ => {}
    }
}
