//! The ways in which a connection ends, and what becomes of its commands and replies.
//!
//! | the end | commands that were read | replies |
//! |---|---|---|
//! | [`End::Left`] | run | all are sent |
//! | [`End::Dismissed`] | run | all are sent |
//! | [`End::Killed`] | are forgotten | the socket gets what it takes at once |
//! | [`End::Lost`] | run | none |
//!
//! No command begins once the client has left (`departure`). A command that has begun is finished.
//! One that waits, for an element or the end of a pause, ends without a reply, whatever ends the
//! connection. What a pop outside a transaction has taken goes back unless its reply was sent
//! (`execution::blocking::put_back`, `unsent_pops`).
//!
//! If the replies take too long, or others need the memory, the port closes the connection at once.
//! Then nothing more is sent, and an element goes back as well.

use std::{future::pending, io, sync::Arc};

use crate::{admission::Connection, node::clients::ClientHandle, service::CredentialLifetime};

/// Why a connection ends.
#[derive(Debug)]
pub(crate) enum End {
    /// The client has sent its last command. It has closed its side, has sent QUIT, or has sent
    /// something after which no command can follow.
    Left,
    /// Its token is no longer valid, the node stops or has lost its quorum, or the node needs the
    /// connection's capacity for another client.
    Dismissed,
    /// CLIENT KILL.
    Killed,
    /// The client cannot be reached.
    Lost(io::Error),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}

/// Returns once the connection must end while its client waits. `term` is the lifetime of the
/// client's credentials; `None` before it authenticates.
pub(crate) async fn ended(
    peer: Arc<ClientHandle>,
    term: Option<Arc<CredentialLifetime>>,
    connection: Arc<Connection>,
) -> End {
    let over = async {
        match term {
            Some(term) => term.over().await,
            None => pending().await,
        }
    };
    tokio::select! {
        () = peer.gone() => End::Killed,
        () = over => End::Dismissed,
        () = connection.ended() => End::Dismissed,
    }
}

impl ClientHandle {
    /// Returns once the client was killed.
    pub(crate) async fn killed(&self) -> End {
        self.gone().await;
        End::Killed
    }

    /// Fails if the client was killed. Then no further command may begin.
    pub(crate) fn check(&self) -> Result<(), End> {
        if self.is_gone() { Err(End::Killed) } else { Ok(()) }
    }
}
