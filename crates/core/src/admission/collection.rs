//! [`Collection`]: the elements of a key, as a request gets them.

use std::ops::{Deref, Range};

use super::quota::{self, STEP_BYTES};
use crate::state::{Elements, Score};

/// A frozen copy of a key's elements. Each element that a request visits is a checkpoint of its
/// [`quota`], so a loop over elements is bounded without any code of its own.
///
/// An iterator ends early if the request must end. The request's result is then discarded, but code
/// that keeps something beyond the request must call [`quota::check`] first.
#[derive(Debug, Clone)]
pub struct Collection(Elements);

fn may_visit(element: &[u8]) -> bool {
    quota::step(1 + element.len() / STEP_BYTES).is_ok()
}

impl Collection {
    /// As [`Elements::iter`].
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Score)> {
        self.0.iter().take_while(|(element, _)| may_visit(element))
    }

    /// As [`Elements::range`].
    pub fn range(&self, places: Range<usize>) -> impl Iterator<Item = &[u8]> {
        self.0.range(places).take_while(|element| may_visit(element))
    }
}

impl From<Elements> for Collection {
    fn from(elements: Elements) -> Self {
        Self(elements)
    }
}

/// The other methods take logarithmic time.
impl Deref for Collection {
    type Target = Elements;

    fn deref(&self) -> &Elements {
        &self.0
    }
}
