//! Sends a backup to its client: through a file, or directly if the disk has no space for one.
//!
//! A direct backup keeps its frozen state until the client has read all of it. So the node aborts
//! the backup if the client stalls while writes wait for that memory.

use std::io::{self, Write};

use bytes::Bytes;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};

use super::backup::{
    CHUNK_BYTES, FrozenState, IDLE_TIMEOUT, ROUND, Scratch, SpooledBackup, encoder_failed,
    no_room_for_copy, spawn_encoder,
};
use crate::{
    admission::Permit,
    error::{Error, Result},
    memory::{self, Hold},
};

/// A backup on its way to a client.
pub struct RunningBackup(Route);

enum Route {
    Spooled(SpooledBackup),
    /// The chunks, and then the encoder's result.
    Direct(mpsc::Receiver<Bytes>, Option<oneshot::Receiver<Result<()>>>),
}

impl RunningBackup {
    /// Starts to encode the state, into the file if there is one.
    ///
    /// # Errors
    /// `Unavailable` if there is no thread for it.
    pub fn start(state: FrozenState, scratch: Option<Scratch>, permit: Permit) -> Result<Self> {
        if let Some(scratch) = scratch {
            return Ok(Self(Route::Spooled(SpooledBackup::start(state, scratch, permit)?)));
        }
        // A slow client would keep the copy in memory while the data grow.
        if state.is_copy && memory::watermarks().is_some() {
            return Err(no_room_for_copy());
        }
        let ((out, encoded), (client, chunks)) = (mpsc::channel(1), mpsc::channel(1));
        let ((encoder_end, encoder_result), (end, result)) =
            (oneshot::channel(), oneshot::channel());
        spawn_encoder(move || drop(encoder_end.send(state.write(ChunkWriter(out), |_| {}))))?;
        tokio::spawn(async move {
            let relayed = relay(encoded, client).await;
            let encoded = encoder_result.await.unwrap_or_else(|_| Err(encoder_failed()));
            drop(permit);
            drop(end.send(relayed.and(encoded)));
        });
        Ok(Self(Route::Direct(chunks, Some(result))))
    }

    /// The next bytes, or `None` after the last ones.
    ///
    /// # Errors
    /// `ResourceExhausted` if the node has aborted the backup.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        let (chunks, end) = match &mut self.0 {
            Route::Spooled(backup) => return backup.next().await,
            Route::Direct(chunks, end) => (chunks, end),
        };
        let chunk = chunks.recv().await;
        let Some(result) = end.as_mut().filter(|_| chunk.is_none()) else { return Ok(chunk) };
        let result = result.await.unwrap_or(Err(Error::Shutdown));
        *end = None;
        result.map(|()| None)
    }
}

/// Forwards chunks until the last one, or until the client stalls. That ends the encoder too.
async fn relay(mut encoded: mpsc::Receiver<Bytes>, client: mpsc::Sender<Bytes>) -> Result<()> {
    let hold = Hold::frozen();
    while let Some(chunk) = encoded.recv().await {
        let begun = Instant::now();
        let slot = loop {
            match timeout(ROUND, client.reserve()).await {
                Ok(Ok(slot)) => break slot,
                Err(_) if begun.elapsed() < IDLE_TIMEOUT && !hold.is_in_the_way() => {}
                _ => {
                    return Err(Error::ResourceExhausted(
                        "this node aborted the backup, because the client stalled and the node's \
                         disk has no space for a copy; write the backup to a faster destination"
                            .into(),
                    ));
                }
            }
        };
        slot.send(chunk);
    }
    Ok(())
}

/// Blocks until the client has read the earlier chunks.
struct ChunkWriter(mpsc::Sender<Bytes>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES.get())];
        self.0.blocking_send(Bytes::copy_from_slice(chunk)).or(Err(io::ErrorKind::BrokenPipe))?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
