//! `load`: imports keys from JSON lines.
//!
//! A thread reads lines and builds batches; several batches are in flight at once. Three rules make
//! it safe to interrupt and repeat a load:
//! * Setting a key to its current value changes only the version, and the expiry if it has one. So
//!   a batch with an unknown outcome is sent again, and the whole file may be too.
//! * Lines for the same key keep their order. A batch has only the last of them, and it waits for
//!   batches in flight that share a key. (After an unknown outcome, the lost request may still
//!   arrive after its retry, within its deadline. It has the same value.)
//! * The [`Checkpoint`] is never ahead of the acknowledged lines.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fs::File,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use serde_json::json;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    bulk,
    checkpoint::{Checkpoint, FileIdentity, Position},
    gathering::Gathering,
    line::{self, Line},
    lines::Lines,
    long_ttl,
};
use crate::{
    client::{AnyValue, Client, ClientError, SetOptions, Ttl},
    cmd::{
        Failure, InKeyspace, Printer,
        databases::{find_keyspace, shares_default_memory},
        output::count,
        positive_duration,
        progress::{Progress, Unit},
    },
    state::{DEFAULT_KEYSPACE_NAME, MAX_BATCH_OPERATIONS},
};

/// The longest line. A line has a whole collection, so this only stops input without line ends.
const MAX_LINE_BYTES: u64 = 2 * 1024 * 1024 * 1024;

/// Send a batch at this size. Even with the longest value added, it stays below the limit of 4 MiB.
const BATCH_BYTES: usize = 1024 * 1024;

/// Send a batch at this number of lines and fields of hashes. A request has at most 65,536 of them,
/// and one more hash up to 10,000.
const BATCH_PARTS: usize = 32_768;

/// Batches to read ahead.
const READ_AHEAD: usize = 4;

/// The shortest time between two writes of the checkpoint.
const CHECKPOINT_PERIOD: Duration = Duration::from_secs(1);

/// Pause before a batch is retried. The client itself has retried before.
const AGAIN: Duration = Duration::from_millis(200);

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
continues from there; the file is deleted at the end. Lines with an unknown outcome are written
again. An invalid line stops the load, and the error names it; all lines before it are written.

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

/// Lines that are sent together.
#[derive(Debug)]
struct Batch {
    /// Counted from 0.
    sequence: u64,
    sets: Vec<Line>,
    /// The position after its last line.
    end: Position,
}

/// Runs `load`.
pub(crate) async fn run(client: &Client, printer: Printer, args: LoadArgs) -> Result<(), Failure> {
    let client = &args.keyspace.of(client);
    let mut cluster_id = client.members().await?.header.cluster_id;
    // Progress in one keyspace says nothing about another.
    if args.keyspace.keyspace != DEFAULT_KEYSPACE_NAME {
        cluster_id = format!("{cluster_id}, keyspace {}", args.keyspace.keyspace);
    }
    let evictions_before = evictions(client, &args.keyspace.keyspace).await;
    let (source, checkpoint) = open(&args.file, cluster_id)?;
    let mut start = Position::default();
    if let Some(checkpoint) = checkpoint.as_ref().filter(|_| !args.restart) {
        match checkpoint.read() {
            Ok(Some(position)) => {
                printer.note(&format!("continuing after line {}", position.lines));
                start = position;
            }
            Ok(None) => {}
            Err(why) => printer.note(&format!(
                "ignoring {}, because {why}; starting at the first line",
                checkpoint.path().display()
            )),
        }
    }
    let length = checkpoint.as_ref().map(|_| source.length);
    let progress = Progress::new(printer, Unit::Bytes, length, start.offset);
    let (sender, receiver) = mpsc::channel(READ_AHEAD);
    let lines_per_batch = usize::try_from(args.batch).unwrap_or(MAX_BATCH_OPERATIONS);
    // The thread ends once the receiver is gone. If it is waiting for input, it is left behind.
    std::thread::spawn(move || read(source, start, lines_per_batch, &sender));
    let mut load = Load {
        client,
        args: &args,
        checkpoint: checkpoint.as_ref(),
        tasks: JoinSet::new(),
        busy: HashSet::new(),
        done: BTreeMap::new(),
        next: 0,
        position: start,
        written: Instant::now(),
        progress,
    };
    let result = load.drive(receiver).await;
    let position = load.position;
    match (&result, &checkpoint) {
        (Ok(()), Some(checkpoint)) => checkpoint.remove().map_err(|error| Failure::Io {
            what: format!("cannot remove {}", checkpoint.path().display()),
            error,
        })?,
        (Err(_), Some(_)) if position.lines > start.lines => load.write_checkpoint(),
        _ => {}
    }
    drop(load);
    result?;
    let evictions = evictions(client, &args.keyspace.keyspace).await.zip(evictions_before);
    let evicted = evictions.map_or(0, |(after, before)| after.saturating_sub(before));
    if printer.is_json() {
        return printer.json(&json!({
            "lines": position.lines,
            "resumed_after_line": start.lines,
            "evicted": evicted,
        }));
    }
    printer.note(&format!("loaded {}", count(position.lines - start.lines, "line")));
    if evicted > 0 {
        printer.note(&format!(
            "the keyspace is full and has evicted {} meanwhile, perhaps loaded ones; to keep all, \
             give it more memory and load again",
            count(evicted, "key")
        ));
    }
    Ok(())
}

/// How many keys a keyspace has evicted so far, with those that share its memory. If that is
/// unknown, the writes say why.
async fn evictions(client: &Client, name: &str) -> Option<u64> {
    let all = client.keyspaces().await.ok()?.keyspaces;
    let found = find_keyspace(&all, name)?;
    let group = all.iter().filter(|one| shares_default_memory(one)).map(|one| one.evictions);
    Some(if shares_default_memory(&found) { group.sum() } else { found.evictions })
}

/// The input of a load.
struct Source {
    input: Input,
    length: u64,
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

fn open(path: &Path, cluster_id: String) -> Result<(Source, Option<Checkpoint>), Failure> {
    if path == Path::new("-") {
        return Ok((Source { input: Input::Stdin, length: 0 }, None));
    }
    let failed = |error| Failure::Io { what: format!("cannot read {}", path.display()), error };
    let file = File::open(path).map_err(failed)?;
    if !file.metadata().map_err(failed)?.is_file() {
        // A pipe can be read only once and has no known length.
        return Ok((Source { input: Input::Pipe(file), length: 0 }, None));
    }
    let identity = FileIdentity::of(&file).map_err(failed)?;
    let length = identity.length();
    let checkpoint = Checkpoint::new(path, identity, cluster_id);
    Ok((Source { input: Input::File(file), length }, Some(checkpoint)))
}

/// Reads lines and builds batches, until the end, the first error, or the receiver is gone.
fn read(
    source: Source,
    start: Position,
    lines: usize,
    sender: &mpsc::Sender<Result<Batch, Failure>>,
) {
    let failed = |error| Failure::Io { what: "cannot read the input".into(), error };
    let mut input = match source.input.begin(start.offset) {
        Ok(input) => input,
        Err(error) => {
            let _ = sender.blocking_send(Err(failed(error)));
            return;
        }
    };
    let mut position = start;
    for sequence in 0.. {
        let begin = position;
        let (batch, end) = read_batch(&mut input, sequence, &mut position, lines);
        if batch.end != begin && sender.blocking_send(Ok(batch)).is_err() {
            return;
        }
        match end {
            End::Full => {}
            End::OfInput => return,
            End::Wrong(failure) => {
                let _ = sender.blocking_send(Err(failure));
                return;
            }
        }
    }
}

/// Why a batch ends.
enum End {
    Full,
    OfInput,
    Wrong(Failure),
}

fn read_batch(
    input: &mut Lines,
    sequence: u64,
    position: &mut Position,
    lines: usize,
) -> (Batch, End) {
    let mut sets: Vec<Line> = Vec::new();
    let mut places: HashMap<Bytes, usize> = HashMap::new();
    let (mut count, mut bytes, mut parts) = (0, 0, 0);
    let mut line = Vec::new();
    let end = loop {
        if count >= lines || bytes >= BATCH_BYTES || parts >= BATCH_PARTS {
            break End::Full;
        }
        let read = match input.next(MAX_LINE_BYTES, &mut line) {
            Ok(0) => break End::OfInput,
            Ok(read) => read,
            Err(error) => {
                break End::Wrong(Failure::Io { what: "cannot read the input".into(), error });
            }
        };
        let number = position.lines + 1;
        if read == MAX_LINE_BYTES && !line.ends_with(b"\n") {
            break End::Wrong(Failure::Input(format!(
                "line {number} is longer than {MAX_LINE_BYTES} bytes; copy such a key with \
                 larder backup"
            )));
        }
        if !line.trim_ascii().is_empty() {
            let parsed = match line::parse(&line) {
                Ok(parsed) => parsed,
                Err(why) => {
                    break End::Wrong(Failure::Input(format!(
                        "line {number}: {why}; the lines before it are written"
                    )));
                }
            };
            bytes += parsed.bytes();
            parts += bulk::parts(&parsed.value);
            count += 1;
            match places.get(&parsed.key) {
                // The later line wins.
                Some(place) => sets[*place] = parsed,
                None => {
                    places.insert(parsed.key.clone(), sets.len());
                    sets.push(parsed);
                }
            }
        }
        position.lines = number;
        position.offset += read;
    };
    (Batch { sequence, sets, end: *position }, end)
}

/// A load in progress.
struct Load<'a> {
    client: &'a Client,
    args: &'a LoadArgs,
    checkpoint: Option<&'a Checkpoint>,
    tasks: JoinSet<Result<Batch, ClientError>>,
    /// Keys in flight.
    busy: HashSet<Bytes>,
    /// The ends of acknowledged batches that follow an unacknowledged one.
    done: BTreeMap<u64, Position>,
    /// The first unacknowledged batch.
    next: u64,
    /// All lines before this position are acknowledged.
    position: Position,
    written: Instant,
    progress: Progress,
}

impl Load<'_> {
    /// Sends all batches. If reading fails, still waits for the batches in flight.
    async fn drive(
        &mut self,
        mut batches: mpsc::Receiver<Result<Batch, Failure>>,
    ) -> Result<(), Failure> {
        let mut ended = None;
        loop {
            tokio::select! {
                biased;
                Some(finished) = self.tasks.join_next(), if !self.tasks.is_empty() => self.finish(finished)?,
                batch = batches.recv(), if ended.is_none() => match batch {
                    Some(Ok(batch)) => self.send(batch).await?,
                    Some(Err(wrong)) => ended = Some(Err(wrong)),
                    None => ended = Some(Ok(())),
                },
                else => return ended.unwrap_or(Ok(())),
            }
        }
    }

    async fn send(&mut self, batch: Batch) -> Result<(), Failure> {
        let most = usize::try_from(self.args.in_flight).unwrap_or(usize::MAX);
        while self.tasks.len() >= most
            || batch.sets.iter().any(|line| self.busy.contains(&line.key))
        {
            let Some(finished) = self.tasks.join_next().await else { break };
            self.finish(finished)?;
        }
        self.busy.extend(batch.sets.iter().map(|line| line.key.clone()));
        self.tasks.spawn(store(self.client.clone(), batch, self.args.patience));
        Ok(())
    }

    fn finish(
        &mut self,
        finished: Result<Result<Batch, ClientError>, tokio::task::JoinError>,
    ) -> Result<(), Failure> {
        let stored = finished.map_err(|error| Failure::Io {
            what: "a request was aborted".into(),
            error: io::Error::other(error),
        })?;
        let batch = stored.map_err(|cause| {
            let again = match self.checkpoint {
                Some(_) => "run the same command to continue from there",
                None => "load it again from the first line, which is safe",
            };
            let message = format!("stopped after line {}: {cause}; {again}", self.position.lines);
            Failure::Stopped { cause, message }
        })?;
        for Line { key, .. } in &batch.sets {
            self.busy.remove(key);
        }
        self.done.insert(batch.sequence, batch.end);
        while let Some(end) = self.done.remove(&self.next) {
            self.next += 1;
            self.position = end;
        }
        self.progress.set(self.position.offset, count(self.position.lines, "line"));
        if self.written.elapsed() >= CHECKPOINT_PERIOD {
            self.write_checkpoint();
        }
        Ok(())
    }

    fn write_checkpoint(&mut self) {
        self.written = Instant::now();
        let Some(checkpoint) = self.checkpoint else { return };
        // Without a checkpoint the load goes on; it only cannot resume.
        if let Err(error) = checkpoint.write(self.position) {
            let path = checkpoint.path().display();
            self.progress.note(&format!("cannot write {path}: {error}"));
            self.checkpoint = None;
        }
    }
}

/// Writes a batch.
async fn store(client: Client, batch: Batch, patience: Duration) -> Result<Batch, ClientError> {
    let (large, small): (Vec<_>, Vec<_>) =
        batch.sets.iter().partition(|line| bulk::is_large(&line.value));
    store_together(&client, small.clone(), patience).await?;
    // These steps are not safe to repeat.
    let client = client.with_timeout(patience).exactly_once();
    for Line { key, ttl, .. } in small {
        long_ttl::extend(&client, key, ttl.unwrap_or_default()).await?;
    }
    for Line { key, value, ttl } in large {
        let AnyValue::Elements(kind, elements) = value else { continue };
        let expires = ttl.and_then(|ttl| Instant::now().checked_add(ttl));
        Gathering::new(key.clone(), *kind).write(&client, elements.clone(), expires, true).await?;
    }
    // Otherwise it may stay open until it ages out.
    let _ = client.close_session().await;
    Ok(batch)
}

/// Writes lines with one request, and retries unacknowledged ones until `patience` ends.
async fn store_together(
    client: &Client,
    mut left: Vec<&Line>,
    patience: Duration,
) -> Result<(), ClientError> {
    let until = Instant::now() + patience;
    while !left.is_empty() {
        let operations = left.iter().map(|Line { key, value, ttl }| {
            let ttl = ttl.map(long_ttl::first).map_or(Ttl::Never, Ttl::After);
            let options = SetOptions { ttl, ..SetOptions::default() };
            let key = key.clone();
            bulk::set(key, value.clone(), options)
        });
        let mut last = None;
        match client.batch(operations.collect()).await {
            Ok(answer) => {
                let mut results = answer.results.into_iter();
                let mut fatal = None;
                left.retain(|_| match results.next() {
                    Some(Ok(_)) => false,
                    Some(Err(error)) if may_be_sent_again(&error) => {
                        last = Some(error);
                        true
                    }
                    Some(Err(error)) => {
                        fatal = Some(error);
                        true
                    }
                    None => true,
                });
                if let Some(error) = fatal {
                    return Err(error);
                }
            }
            Err(error) if may_be_sent_again(&error) => last = Some(error),
            Err(error) => return Err(error),
        }
        if let Some(error) = last {
            if Instant::now() + AGAIN >= until {
                return Err(error);
            }
            sleep(AGAIN).await;
        }
    }
    Ok(())
}

/// Whether a retry may help. Setting the same value again is harmless, so an unknown outcome may be
/// retried.
fn may_be_sent_again(error: &ClientError) -> bool {
    error.is_outcome_unknown() || error.is_unavailable()
}
