//! `load`: imports keys from JSON lines.
//!
//! The lines go to a [`Bulk`]. Setting a key to its current value changes only the version, and the
//! expiry if it has one. So it is safe to interrupt a load, and to repeat the whole file. The
//! [`Checkpoint`] only saves time.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use clap::Args;
use serde_json::json;

use super::{
    bulk::{Bulk, BulkOptions},
    bulk_key::{BulkKey, Expiry},
    checkpoint::{Checkpoint, FileIdentity, Position, cluster_identity},
    input_progress::{InputProgress, skipped_json},
    line::Line,
    lines::Lines,
    long_line::{PIECE_BYTES, Splitter},
    scan_parts::Scanner,
};
use crate::{
    client::{Client, ClientError},
    cmd::{
        Failure, InKeyspace, Printer,
        databases::{find_keyspace, shares_default_memory},
        output::count,
        positive_duration,
    },
    state::{DEFAULT_KEYSPACE_NAME, MAX_BATCH_OPERATIONS},
};

/// The longest text that cannot be cut between elements. This only stops input without line ends.
const MAX_LINE_BYTES: usize = 2 * 1024 * 1024 * 1024;

/// Import keys from JSON lines.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Each line has a key: {\"key\":\"k\",\"value\":\"v\"}. Use key_base64 or value_base64 for data that
is not UTF-8. \"ttl_ms\":5000 lets the key expire 5 s after it is written. `larder dump` writes
such lines. If a key appears twice, the later line wins. The text may be UTF-8 or UTF-16.

Other types have one of these instead of a value:
  \"hash\":[{\"name\":\"f\",\"value\":\"v\"}]
  \"list\":[{\"value\":\"v\"}]                             and the same with \"set\"
  \"sorted_set\":[{\"value\":\"v\",\"score\":\"1.5\"}]
  \"stream\":[{\"id\":\"1526919030474-0\",\"fields\":[{\"name\":\"f\",\"value\":\"v\"}]}]

The command is safe to interrupt and repeat. It keeps its progress in FILE.larder-progress and
continues from there; the file is deleted at the end. An invalid line stops the load, and the error
names it; all lines before it are written. A key that the cluster refuses is named and skipped; the
exit code is then 1.

Examples:
  larder load users.jsonl
  larder dump --prefix user: | larder --endpoints other:7400 load -
  larder load users.jsonl --restart       start at the first line
  jq -c '.[]' array.json | larder load -  one object on each line")]
pub struct LoadArgs {
    /// The file, or `-` for standard input (which cannot be resumed).
    pub file: PathBuf,
    /// Start at the first line and ignore earlier progress.
    #[arg(long)]
    pub restart: bool,
    /// Lines per request.
    #[arg(long, value_name = "LINES", default_value_t = 256,
          value_parser = clap::value_parser!(u64).range(1..=MAX_BATCH_OPERATIONS as u64))]
    pub batch: u64,
    /// Requests in flight.
    #[arg(long, value_name = "N", default_value_t = 8,
          value_parser = clap::value_parser!(u64).range(1..=256))]
    pub in_flight: u64,
    /// How long to retry if the cluster does not accept a request.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = positive_duration)]
    pub patience: Duration,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

/// Runs `load`.
pub(crate) async fn run(
    scanner: &Scanner,
    printer: Printer,
    args: LoadArgs,
) -> Result<(), Failure> {
    let client = &args.keyspace.of(&scanner.client);
    let mut cluster_id = cluster_identity(client).await?;
    // Progress in one keyspace says nothing about another.
    if args.keyspace.keyspace != DEFAULT_KEYSPACE_NAME {
        cluster_id = format!("{cluster_id}, keyspace {}", args.keyspace.keyspace);
    }
    let evictions_before = evictions(client, &args.keyspace.keyspace).await;
    let (input, mut checkpoint) = open(&args.file, cluster_id)?;
    let resumed = match &mut checkpoint {
        Some(checkpoint) if !args.restart => checkpoint.resume(client, printer).await?,
        _ => None,
    };
    if let Some(position) = resumed {
        printer.note(&format!("continuing after line {}", position.lines));
    }
    let start = resumed.unwrap_or_default();
    let options = BulkOptions {
        replace: true,
        evict: true,
        batch_keys: usize::try_from(args.batch).unwrap_or(MAX_BATCH_OPERATIONS),
        in_flight: usize::try_from(args.in_flight).unwrap_or(usize::MAX),
        ..BulkOptions::new(args.patience)
    };
    let mut load = Load {
        lines: input.begin(start.offset).map_err(unreadable)?,
        piece: Vec::new(),
        line: Splitter::default(),
        read: start,
        bulk: Bulk::new(scanner, options),
        progress: InputProgress::new(printer, checkpoint, start),
    };
    load.bulk.mark(start);
    let written = load.write_all(&args.keyspace.keyspace.as_str().into()).await;
    load.progress.end(&mut load.bulk, written.is_ok());
    written?;
    let (end, refused) = (load.read, load.progress.into_refused());
    let evictions = evictions(client, &args.keyspace.keyspace).await.zip(evictions_before);
    let evicted = evictions.map_or(0, |(after, before)| after.saturating_sub(before));
    if printer.is_json() {
        printer.json(&json!({
            "lines": end.lines,
            "resumed_after_line": start.lines,
            "evicted": evicted,
            "skipped": skipped_json(&refused),
        }))?;
    }
    let skipped = refused.len() as u64;
    printer.note(&format!("loaded {}", count(end.lines - start.lines - skipped, "line")));
    if evicted > 0 {
        printer.note(&format!(
            "the keyspace is full and has evicted {} meanwhile, perhaps loaded ones; to keep all, \
             give it more memory and load again",
            count(evicted, "key")
        ));
    }
    let Some(first) = refused.into_iter().next() else { return Ok(()) };
    let message =
        format!("the cluster has refused {}; the others are loaded", count(skipped, "key"));
    Err(Failure::Stopped { cause: first.cause, message })
}

/// How many keys a keyspace has evicted so far, together with the keyspaces that share its max
/// memory. `None` if the keyspace or the cluster cannot be found, which the writes then report.
async fn evictions(client: &Client, name: &str) -> Option<u64> {
    let all = client.keyspaces().await.ok()?.keyspaces;
    let found = find_keyspace(&all, name)?;
    let group = all.iter().filter(|one| shares_default_memory(one)).map(|one| one.evictions);
    Some(if shares_default_memory(&found) { group.sum() } else { found.evictions })
}

/// Where the lines come from.
enum Input {
    Stdin,
    /// A named pipe or a device.
    Pipe(File),
    File(File),
}

impl Input {
    /// Opens the text. Only a file can start at an offset.
    fn begin(self, offset: u64) -> io::Result<Lines> {
        match self {
            Self::Stdin => Lines::of(io::stdin()),
            Self::Pipe(pipe) => Lines::of(pipe),
            Self::File(file) => Lines::from(file, offset),
        }
    }
}

fn open(path: &Path, cluster_id: String) -> Result<(Input, Option<Checkpoint>), Failure> {
    if path == Path::new("-") {
        return Ok((Input::Stdin, None));
    }
    let failed = |error| Failure::Io { what: format!("cannot read {}", path.display()), error };
    let file = File::open(path).map_err(failed)?;
    if !file.metadata().map_err(failed)?.is_file() {
        // A pipe can be read only once and has no known length.
        return Ok((Input::Pipe(file), None));
    }
    let identity = FileIdentity::of(&file).map_err(failed)?;
    Ok((Input::File(file), Some(Checkpoint::new(path, identity, cluster_id))))
}

fn unreadable(error: io::Error) -> Failure {
    Failure::Io { what: "cannot read the input".into(), error }
}

/// A load in progress.
struct Load {
    lines: Lines,
    /// The buffer for a piece of a line.
    piece: Vec<u8>,
    line: Splitter,
    /// The number of complete lines, and the offset after the last piece.
    read: Position,
    bulk: Bulk,
    progress: InputProgress,
}

impl Load {
    /// Writes all lines, or those before an invalid one or a full keyspace.
    async fn write_all(&mut self, keyspace: &Arc<str>) -> Result<(), Failure> {
        let mut ended = Ok(());
        while self.bulk.full().is_empty() {
            match self.next_key() {
                Ok(Some((key, continues))) => {
                    let written = self.bulk.write(keyspace, key, continues).await;
                    written.map_err(|error| self.stopped(error))?;
                    if !continues {
                        self.progress.advance(&mut self.bulk, self.read);
                    }
                }
                end => {
                    ended = end.map(drop);
                    break;
                }
            }
        }
        self.bulk.abandon().await;
        self.bulk.close().await.map_err(|error| self.stopped(error))?;
        match self.bulk.full().get(keyspace) {
            Some(full) => Err(self.stopped(full.cause.clone())),
            None => ended,
        }
    }

    /// The key of the next line that is not empty, or a part of it, and whether further parts
    /// follow. `None` at the end.
    fn next_key(&mut self) -> Result<Option<(BulkKey, bool)>, Failure> {
        loop {
            let bytes = self.lines.next(PIECE_BYTES as u64, &mut self.piece).map_err(unreadable)?;
            self.line.push(&self.piece);
            if self.line.pending_bytes() == 0 && bytes == 0 {
                return Ok(None);
            }
            let continues = bytes > 0 && !self.piece.ends_with(b"\n");
            let number = self.read.lines + 1;
            self.read.offset += bytes;
            self.read.lines += u64::from(!continues);
            if self.line.pending_bytes() > MAX_LINE_BYTES {
                return Err(Failure::Input(format!(
                    "line {number} is longer than {MAX_LINE_BYTES} bytes; write its key before its \
                     collection, or copy it with larder backup"
                )));
            }
            let part = match continues {
                // The input has ended without a newline.
                true if bytes < PIECE_BYTES as u64 => Ok(None),
                true => self.line.next_part(),
                false => self.line.finish(),
            };
            let part = part.map_err(|why| {
                Failure::Input(format!("line {number}: {why}; the lines before it are written"))
            })?;
            if let Some(Line { key, value, ttl }) = part {
                let expiry = ttl.map_or(Expiry::Never, Expiry::After);
                return Ok(Some((BulkKey { key, value, expiry }, continues)));
            }
        }
    }

    fn stopped(&self, cause: ClientError) -> Failure {
        let (line, advice) = (self.bulk.position().lines, self.progress.advice());
        let message = format!("stopped after line {line}: {cause}; {advice}");
        Failure::Stopped { cause, message }
    }
}
