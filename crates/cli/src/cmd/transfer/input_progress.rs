//! How far `restore` and `load` have got in their input: on the screen, and in the checkpoint.

use std::{fmt, time::Duration};

use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    bulk::{Bulk, RefusedKey},
    checkpoint::{Checkpoint, LastKeys, Position},
};
use crate::cmd::{
    Printer,
    output::{count, escaped, shown},
    progress::{Progress, Unit},
};

/// The shortest time between two writes of the checkpoint.
const CHECKPOINT_PERIOD: Duration = Duration::from_secs(1);

/// Tracks a [`Bulk`] that writes the keys of a file or a pipe: shows its progress, saves its
/// checkpoint, and collects the keys that the cluster refuses.
pub(super) struct InputProgress {
    /// `None` for a pipe, and once the checkpoint could not be written.
    checkpoint: Option<Checkpoint>,
    saved: Instant,
    display: Progress,
    refused: Vec<RefusedKey>,
}

impl InputProgress {
    pub(super) fn new(printer: Printer, checkpoint: Option<Checkpoint>, start: Position) -> Self {
        let length = checkpoint.as_ref().map(Checkpoint::file_length);
        let display = Progress::new(printer, Unit::Bytes, length, start.offset);
        Self { checkpoint, saved: Instant::now(), display, refused: Vec::new() }
    }

    /// Notes that all keys before a position were given to `bulk`.
    pub(super) fn advance(&mut self, bulk: &mut Bulk, read: Position) {
        bulk.mark(read);
        self.report_refused(bulk);
        let written =
            fmt::from_fn(|f| write!(f, "{} written", count(bulk.counts().written, "key")));
        self.display.set(read.offset, written);
        if self.saved.elapsed() >= CHECKPOINT_PERIOD {
            self.save(bulk.position(), bulk.last_keys());
        }
    }

    /// Removes the checkpoint if the run is complete, and updates it otherwise.
    pub(super) fn end(&mut self, bulk: &mut Bulk, is_complete: bool) {
        self.report_refused(bulk);
        let position = if is_complete { Position::default() } else { bulk.position() };
        self.save(position, bulk.last_keys());
    }

    /// What to do after a run that is not complete.
    pub(super) fn advice(&self) -> &'static str {
        match self.checkpoint {
            Some(_) => "run the same command to continue from there",
            None => "run the same command again, which is safe",
        }
    }

    /// The refused keys. Ends the display.
    pub(super) fn into_refused(self) -> Vec<RefusedKey> {
        self.refused
    }

    fn report_refused(&mut self, bulk: &mut Bulk) {
        for one in bulk.take_refused() {
            let RefusedKey { keyspace, key, why, .. } = &one;
            self.display.note(&format!("skipped {} of the keyspace {keyspace}: {why}", shown(key)));
            self.refused.push(one);
        }
    }

    fn save(&mut self, position: Position, last_keys: &LastKeys) {
        self.saved = Instant::now();
        let Some(checkpoint) = &self.checkpoint else { return };
        let is_start = position == Position::default();
        let saved =
            if is_start { checkpoint.remove() } else { checkpoint.write(position, last_keys) };
        // Without a checkpoint the command goes on; it only cannot resume.
        if let Err(error) = saved {
            self.display.note(&format!("cannot update {}: {error}", checkpoint.path().display()));
            self.checkpoint = None;
        }
    }
}

/// The refused keys as JSON.
pub(super) fn skipped_json(refused: &[RefusedKey]) -> Value {
    let one = |refused: &RefusedKey| {
        let RefusedKey { keyspace, key, why, .. } = refused;
        json!({ "keyspace": &**keyspace, "key": escaped(key), "message": why })
    };
    refused.iter().map(one).collect()
}
