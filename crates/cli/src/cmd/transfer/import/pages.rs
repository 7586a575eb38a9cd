//! Reads a value that is too large for one reply, page by page. One such reading is a *pass*.
//!
//! No command tells the size of single elements. So the first page has one element, and each page
//! determines the length of the next, by its own bytes and by the source's free memory. If
//! the size of the whole value shows that far larger elements are still to come, and the source has
//! no memory for them, each page has one element.
//!
//! `WATCH` tells whether a key has changed during a pass. It misses the changes of consumer groups,
//! and a source may refuse it, so the caller also compares the digests of two passes.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::time::Instant;

use super::{
    kinds::{self, Kind},
    read::{MOST_MEASURED, expiry},
    report::Unfit,
    source::{Link, Reply, Trouble},
    streams,
};
use crate::{
    client::{AnyValue, Element, ElementsType},
    cmd::transfer::bulk_key::{element_bytes, fields_as_elements},
    state::{EntryId, StreamMetadata},
    time::{Clock, SystemClock},
};

/// The most elements of a page. Each needs [`ELEMENT_ALLOWANCE`] of the bytes of a reply, in case
/// it is far larger than those before it.
const MOST_ELEMENTS: usize = 512;
const ELEMENT_ALLOWANCE: usize = 8 * 1024;
/// A full source still gets pages of this many small elements, or the round trips would take long.
const FULL_SOURCE_ELEMENTS: usize = 128;
/// While larger elements with more than these bytes are still to come, a page has at most
/// [`CAUTIOUS_ELEMENTS`]. That protects the memory of this process.
const MOST_UNEXPLAINED_BYTES: usize = 32 * 1024 * 1024;
const CAUTIOUS_ELEMENTS: usize = 8;

/// Why a pass ends early.
pub(super) enum Stop {
    /// The key has changed.
    Changed,
    Unfit(Unfit),
    Trouble(Trouble),
}

impl From<Trouble> for Stop {
    fn from(trouble: Trouble) -> Self {
        Self::Trouble(trouble)
    }
}

impl From<Unfit> for Stop {
    fn from(why: Unfit) -> Self {
        Self::Unfit(why)
    }
}

/// What the end of a pass has found.
pub(super) struct PassEnd {
    pub(super) expires: Option<Instant>,
    /// Whether the key was written during the pass; `None` if the source does not tell.
    pub(super) was_written: Option<bool>,
}

/// Where the next page begins.
enum Position {
    /// At this index, rank or byte.
    At(usize),
    /// At this cursor of `HSCAN` or `SSCAN`.
    Cursor(Bytes),
    /// At the stream's metadata.
    Metadata,
    /// At these marks. A group is followed by its pending entries, from the ID on.
    Groups(VecDeque<streams::Group>, EntryId),
    /// At the stream's entry with this ID, or the next one.
    Entry(EntryId),
    End,
}

/// The rest of a collection, after the pages that were read.
#[derive(Default)]
struct Unread {
    elements: usize,
    bytes: usize,
}

impl Unread {
    /// Asks the source, unless that would block it.
    async fn measure(link: &mut Link, key: &Bytes, kind: &Kind) -> Result<Self, Trouble> {
        if kind.elements.is_none() {
            return Ok(Self::default());
        }
        let elements = link.length(key, kind).await?.unwrap_or(0);
        // These two are measured by whole nodes, each with many elements.
        let has_nodes = matches!(kind.elements, Some(ElementsType::List | ElementsType::Stream));
        if elements > MOST_MEASURED * if has_nodes { 128 } else { 1 } {
            return Ok(Self::default());
        }
        link.send(&[b"MEMORY", b"USAGE", key, b"SAMPLES", b"0"]);
        let bytes = link.reply().await?.number().unwrap_or(0);
        Ok(Self { elements: elements as usize, bytes: usize::try_from(bytes).unwrap_or(0) })
    }

    /// Deducts a page. Returns the bytes that are left if no element is longer than its `longest`.
    fn unexplained_after(&mut self, page: &[Element], longest: usize) -> usize {
        // The source's allocator adds up to a quarter.
        let allocated = |bytes: usize| bytes.saturating_add(bytes / 4);
        self.elements = self.elements.saturating_sub(page.len());
        self.bytes = self.bytes.saturating_sub(allocated(page.iter().map(element_bytes).sum()));
        self.bytes.saturating_sub(allocated(self.elements.saturating_mul(longest)))
    }
}

/// A pass over one key. The pages of a string have one element, its next bytes.
pub(super) struct Pages {
    key: Bytes,
    kind: &'static Kind,
    position: Position,
    /// The number of elements to ask for.
    count: usize,
    unread: Unread,
    is_watched: bool,
}

impl Pages {
    pub(super) async fn begin(
        link: &mut Link,
        key: &Bytes,
        kind: &'static Kind,
    ) -> Result<Self, Trouble> {
        // An earlier pass may have stopped early.
        link.send(&[b"UNWATCH"]);
        link.send(&[b"WATCH", key]);
        link.reply().await?;
        let is_watched = !matches!(link.reply().await?, Reply::Error(_));
        let position = match kind.elements {
            Some(ElementsType::Hash | ElementsType::Set) => Position::Cursor("0".into()),
            Some(ElementsType::Stream) => Position::Metadata,
            _ => Position::At(0),
        };
        let unread = Unread::measure(link, key, kind).await?;
        Ok(Self { key: key.clone(), kind, position, count: 1, unread, is_watched })
    }

    /// The next elements, perhaps none; `None` after the last page.
    pub(super) async fn next(&mut self, link: &mut Link) -> Result<Option<Vec<Element>>, Stop> {
        link.keep_checking().await?;
        let page_bytes = link.condition.reply_bytes / 4;
        let is_metadata = matches!(self.position, Position::Metadata | Position::Groups(..));
        let page = match std::mem::replace(&mut self.position, Position::End) {
            Position::End => return Ok(None),
            Position::At(at) if self.kind.elements.is_none() => {
                let page = self.range(link, b"GETRANGE", at, page_bytes, &[]).await?;
                let bytes = kinds::texts(page).next().unwrap_or_default();
                if bytes.len() == page_bytes {
                    self.position = Position::At(at + page_bytes);
                }
                vec![Element::new(bytes)]
            }
            Position::At(at) => {
                let page = match self.kind.elements {
                    Some(ElementsType::List) => self.range(link, b"LRANGE", at, self.count, &[]),
                    _ => self.range(link, b"ZRANGE", at, self.count, &[b"WITHSCORES"]),
                };
                let page = self.elements(page.await?)?;
                if page.len() == self.count {
                    self.position = Position::At(at + page.len());
                }
                page
            }
            Position::Cursor(cursor) => self.scan(link, &cursor).await?,
            Position::Metadata => {
                let words: [&[u8]; 6] = [b"XINFO", b"STREAM", &self.key, b"FULL", b"COUNT", b"1"];
                let (last, groups) = streams::metadata(self.ask(link, &words).await?)?;
                self.position = Position::Groups(groups.into(), EntryId::default());
                vec![last]
            }
            Position::Groups(groups, from) => self.pending(link, groups, from).await?,
            Position::Entry(from) => {
                let (from, count) = (from.to_string(), self.count.to_string());
                let words: [&[u8]; 6] =
                    [b"XRANGE", &self.key, from.as_bytes(), b"+", b"COUNT", count.as_bytes()];
                let page = streams::entries(self.ask(link, &words).await?)?;
                let last = page.last().filter(|_| page.len() == self.count);
                let next = last.and_then(|last| EntryId::of(&last.value).next());
                self.position = next.map_or(Position::End, Position::Entry);
                page
            }
        };
        if is_metadata && matches!(self.position, Position::Entry(_)) {
            // The metadata say nothing about the size of the entries.
            return Ok(Some(page));
        }
        let most = link.condition.reply_bytes / ELEMENT_ALLOWANCE;
        let most = most.clamp(FULL_SOURCE_ELEMENTS, MOST_ELEMENTS);
        let longest = page.iter().map(element_bytes).max().unwrap_or(1);
        self.count = (page_bytes / longest).min(4 * self.count).min(most).max(1);
        let unexplained =
            if is_metadata { 0 } else { self.unread.unexplained_after(&page, longest) };
        let harmless = (link.condition.free_bytes / 2).max(link.condition.reply_bytes);
        if unexplained > harmless && !link.source.guard.is_off {
            self.count = 1;
        } else if unexplained > MOST_UNEXPLAINED_BYTES {
            self.count = self.count.min(CAUTIOUS_ELEMENTS);
        }
        Ok(Some(page))
    }

    /// Ends a pass that has read all pages.
    pub(super) async fn end(self, link: &mut Link) -> Result<PassEnd, Stop> {
        let ttl = self.ask(link, &[b"PTTL", &self.key]).await?;
        let ttl = ttl.first().and_then(Reply::number).ok_or_else(|| link.unexpected("PTTL"))?;
        let mut was_written = None;
        if self.is_watched {
            // A full server refuses commands within a transaction, but not an empty one.
            link.send(&[b"MULTI"]);
            link.send(&[b"EXEC"]);
            link.reply().await?;
            was_written = match link.reply().await? {
                Reply::Array(0) => Some(false),
                Reply::Missing => Some(true),
                _ => None,
            };
        }
        if ttl == -2 {
            Err(Stop::Changed)
        } else {
            Ok(PassEnd { expires: expiry(ttl), was_written })
        }
    }

    async fn ask(&self, link: &mut Link, words: &[&[u8]]) -> Result<Vec<Reply>, Stop> {
        link.send(words);
        Ok(link.whole_reply(self.kind, words[0]).await?.ok_or(Stop::Changed)??)
    }

    async fn range(
        &self,
        link: &mut Link,
        command: &[u8],
        first: usize,
        count: usize,
        options: &[&[u8]],
    ) -> Result<Vec<Reply>, Stop> {
        let [first, last] = [first, first + count - 1].map(|at| at.to_string());
        self.ask(
            link,
            &[&[command, &self.key, first.as_bytes(), last.as_bytes()], options].concat(),
        )
        .await
    }

    fn elements(&self, reply: Vec<Reply>) -> Result<Vec<Element>, Unfit> {
        match fields_as_elements((self.kind.pack)(reply)?) {
            AnyValue::Elements(_, elements) => Ok(elements),
            AnyValue::String(_) | AnyValue::Hash(_) => Ok(Vec::new()),
        }
    }

    async fn scan(&mut self, link: &mut Link, cursor: &[u8]) -> Result<Vec<Element>, Stop> {
        let command =
            if self.kind.elements == Some(ElementsType::Set) { b"SSCAN" } else { b"HSCAN" };
        let count = self.count.to_string();
        let mut reply =
            self.ask(link, &[command, &self.key, cursor, b"COUNT", count.as_bytes()]).await?;
        let Some(Reply::Text(next)) = reply.drain(..2.min(reply.len())).nth(1) else {
            return Err(link.unexpected("a scan").into());
        };
        if next != "0" {
            self.position = Position::Cursor(next);
        }
        Ok(self.elements(reply)?)
    }

    /// The next marks of the first group.
    async fn pending(
        &mut self,
        link: &mut Link,
        mut groups: VecDeque<streams::Group>,
        from: EntryId,
    ) -> Result<Vec<Element>, Stop> {
        let Some(group) = groups.front_mut() else {
            (self.position, self.count) = (Position::Entry(EntryId::MIN), 1);
            return Ok(Vec::new());
        };
        // XPENDING has only the time since each delivery.
        let now_ms = link.date_ms().await?;
        let (from, count) = (from.to_string(), self.count.to_string());
        let words: [&[u8]; 6] =
            [b"XPENDING", &self.key, &group.name, from.as_bytes(), b"+", count.as_bytes()];
        let pending = streams::pending(self.ask(link, &words).await?, &group.name, now_ms)?;
        let last = pending.last().filter(|_| pending.len() == self.count);
        let next = last.and_then(|last| match StreamMetadata::of(&last.value)? {
            StreamMetadata::Pending { entry, .. } => entry.id.next(),
            _ => None,
        });
        let mut page = std::mem::take(&mut group.marks);
        page.extend(pending);
        if next.is_none() {
            groups.pop_front();
        }
        self.position = Position::Groups(groups, next.unwrap_or_default());
        Ok(page)
    }
}

impl Link {
    /// The date by the server's clock in milliseconds, or by this host's if it refuses `TIME`.
    async fn date_ms(&mut self) -> Result<u64, Trouble> {
        self.send(&[b"TIME"]);
        if self.reply().await? != Reply::Array(2) {
            return Ok(SystemClock::new().wall().0.unsigned_abs());
        }
        let (seconds, micros) = (self.reply().await?.number(), self.reply().await?.number());
        Ok((seconds.unwrap_or(0) * 1000 + micros.unwrap_or(0) / 1000).unsigned_abs())
    }
}
