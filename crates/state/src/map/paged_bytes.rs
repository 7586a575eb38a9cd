//! [`PagedBytes`]: a stored value as its readers get it.

use std::{borrow::Cow, fmt, ops::Range};

use bytes::Bytes;

use super::pages::Pages;

/// Immutable bytes that share the memory of the state, and may be in several pages.
///
/// This type does not dereference to a slice, so no caller can mistake one page for the value. The
/// methods that return contiguous bytes copy them if they are in several pages. Each range is cut
/// to the existing bytes.
#[derive(Clone)]
pub struct PagedBytes(Form);

#[derive(Clone)]
enum Form {
    Contiguous(Bytes),
    /// This range of the pages.
    Paged(Pages, Range<usize>),
}

/// One page as the owner of its bytes, for [`Bytes::from_owner`].
struct Page(Pages);

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        self.0.as_page().expect("a page has no children")
    }
}

/// The part of `range` that is below `len`.
pub(super) fn cut(range: Range<usize>, len: usize) -> Range<usize> {
    let end = range.end.min(len);
    range.start.min(end)..end
}

/// The bytes in `range` of `pages`. They are copied if they are in several pages.
pub(super) fn read(pages: &Pages, range: Range<usize>) -> Cow<'_, [u8]> {
    let len = range.len();
    let mut chunks = pages.pages(range).map(|(_, bytes, wanted)| &bytes[wanted]);
    let first = chunks.next().unwrap_or_default();
    if first.len() == len {
        return first.into();
    }
    let mut all = Vec::with_capacity(len);
    [first].into_iter().chain(chunks).for_each(|chunk| all.extend_from_slice(chunk));
    all.into()
}

impl PagedBytes {
    pub(super) fn of_pages(pages: Pages) -> Self {
        let all = 0..pages.len();
        Self(Form::Paged(pages, all))
    }

    /// The number of bytes.
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Contiguous(bytes) => bytes.len(),
            Form::Paged(_, range) => range.len(),
        }
    }

    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// A part, which shares the memory of the whole.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Self {
        let Range { start, end } = cut(range, self.len());
        Self(match &self.0 {
            Form::Contiguous(bytes) => Form::Contiguous(bytes.slice(start..end)),
            Form::Paged(pages, own) => {
                Form::Paged(pages.clone(), own.start + start..own.start + end)
            }
        })
    }

    /// The byte at an index; `None` after the end.
    pub fn get(&self, at: usize) -> Option<u8> {
        self.read(at..at.saturating_add(1)).first().copied()
    }

    /// A part as contiguous bytes.
    pub fn read(&self, range: Range<usize>) -> Cow<'_, [u8]> {
        let Range { start, end } = cut(range, self.len());
        match &self.0 {
            Form::Contiguous(bytes) => bytes[start..end].into(),
            Form::Paged(pages, own) => read(pages, own.start + start..own.start + end),
        }
    }

    /// All bytes, contiguous. Only a string can need a copy.
    pub fn contiguous(&self) -> Cow<'_, [u8]> {
        self.read(0..self.len())
    }

    /// The bytes of each page, in order.
    pub fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        let (whole, pages) = match &self.0 {
            Form::Contiguous(bytes) => (Some(&bytes[..]), None),
            Form::Paged(pages, range) => (None, Some(pages.pages(range.clone()))),
        };
        let pages = pages.into_iter().flatten().map(|(_, bytes, wanted)| &bytes[wanted]);
        whole.into_iter().chain(pages)
    }

    /// All bytes without a copy.
    ///
    /// # Errors
    /// The same bytes, if they are in several pages.
    pub fn try_into_bytes(self) -> Result<Bytes, Self> {
        match self.0 {
            Form::Contiguous(bytes) => Ok(bytes),
            Form::Paged(..) if self.chunks().nth(1).is_some() => Err(self),
            Form::Paged(..) => Ok(self.into_pages().pop().unwrap_or_default()),
        }
    }

    /// As [`Self::contiguous`], with ownership.
    pub fn into_bytes(self) -> Bytes {
        self.try_into_bytes().unwrap_or_else(|paged| paged.contiguous().into_owned().into())
    }

    /// As [`Self::chunks`], with ownership. Each item keeps only its own page in memory.
    pub fn into_pages(self) -> Vec<Bytes> {
        match self.0 {
            Form::Contiguous(bytes) => vec![bytes],
            Form::Paged(pages, range) => pages
                .pages(range)
                .map(|(page, _, wanted)| Bytes::from_owner(Page(page.clone())).slice(wanted))
                .collect(),
        }
    }

    fn equals(&self, mut other: &[u8]) -> bool {
        self.len() == other.len()
            && self.chunks().all(|chunk| other.split_off(..chunk.len()) == Some(chunk))
    }
}

impl Default for PagedBytes {
    fn default() -> Self {
        Bytes::new().into()
    }
}

impl From<Bytes> for PagedBytes {
    fn from(bytes: Bytes) -> Self {
        Self(Form::Contiguous(bytes))
    }
}

impl<T: AsRef<[u8]>> PartialEq<T> for PagedBytes {
    fn eq(&self, other: &T) -> bool {
        self.equals(other.as_ref())
    }
}

impl PartialEq for PagedBytes {
    fn eq(&self, other: &Self) -> bool {
        self.equals(&other.contiguous())
    }
}

impl Eq for PagedBytes {}

impl fmt::Debug for PagedBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.clone().into_bytes().fmt(f)
    }
}
