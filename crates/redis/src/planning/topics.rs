//! What the arguments of Pub/Sub commands name.

use bytes::Bytes;

use crate::{
    node::messages::channels::{Kind, sharded},
    protocol::arguments::Arguments,
    service::Published,
};

/// What the arguments of a command name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topics {
    Channels,
    Patterns,
    /// Sharded channels.
    Sharded,
}

impl Topics {
    pub(crate) fn kind(self) -> Kind {
        if self == Self::Patterns { Kind::Pattern } else { Kind::Channel }
    }

    /// The internal name of a channel. Sharded Pub/Sub has a namespace of its own.
    pub(crate) fn internal_name(self, name: &Bytes) -> Bytes {
        if self == Self::Sharded { sharded(name) } else { name.clone() }
    }
}

/// The message of PUBLISH.
pub(crate) fn message(topics: Topics, arguments: &Arguments) -> Published {
    Published::copied(&topics.internal_name(&arguments[1]), &arguments[2])
}
