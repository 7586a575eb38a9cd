//! `txn`: runs a transaction from a file.

use std::{
    fs::File,
    io::{self, Read},
    path::PathBuf,
};

use clap::Args;
use serde_json::{Map, Value, json};

use super::txn_file;
use crate::{
    client::{Applied, BatchOutcome, Client, Operation},
    cmd::{
        Failure, Printer,
        flags::{InKeyspace, shown_ttl, ttl_ms},
        output::{escaped, put_bytes, put_value, table, value_text},
    },
    state::ValueLimit,
    text::decode,
};

/// More text than any valid transaction has, also in UTF-16. It only stops an endless input.
const MAX_FILE_BYTES: u64 = 3 * ValueLimit::MOST.write_bytes() as u64;

/// Run one of two lists of operations atomically, depending on conditions.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Each line has one step. Quote words with spaces as in a shell; # starts a comment.

  if KEY exists | absent
  if KEY version = | != | < | > N             a missing key has version 0
  if KEY value   = | != | < | > VALUE         never holds for a missing key
  if LOCK locked TOKEN                        see larder lock
  then set KEY VALUE [ttl TIME | keep-ttl] [if-absent | if-present | if-version N]
  then get KEY
  then delete KEY [if-version N]
  then incr KEY [N] [initial N] [ttl TIME]
  then touch KEY ttl TIME | extend TIME | remove
  else ...                                    like then, but runs if a condition does not hold

The transaction has one revision. If an operation is rejected, nothing is applied. Prints the
result of each operation. If a condition does not hold, the else lines run and the exit code is 3,
as for larder set with a condition that does not hold.

Examples:
  larder txn move.txn
  printf 'if lock absent\\nthen set lock me ttl 30s\\nelse get lock\\n' | larder txn -
  larder txn move.txn --keyspace orders --output json")]
pub struct TxnArgs {
    /// The file; `-` reads standard input.
    pub file: PathBuf,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

/// Runs `txn`.
pub(crate) async fn run(client: &Client, printer: Printer, args: TxnArgs) -> Result<(), Failure> {
    let name = if args.file.as_os_str() == "-" {
        "standard input".to_owned()
    } else {
        args.file.display().to_string()
    };
    let unreadable = |error| Failure::Io { what: format!("cannot read {name}"), error };
    let text = read(&args.file).map_err(unreadable)?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(Failure::Input(format!(
            "{name} is longer than {MAX_FILE_BYTES} bytes; split the transaction"
        )));
    }
    let text = decode(text).map_err(|error| Failure::Input(format!("{name}: {error}")))?;
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let txn = txn_file::parse(text.as_bytes());
    let txn = txn.map_err(|error| Failure::Input(format!("{name}: {error}")))?;
    let branches = [txn.branch(false).to_vec(), txn.branch(true).to_vec()];
    let done = args.keyspace.of(client).txn(txn).await?;
    let operations = &branches[usize::from(done.succeeded)];
    if printer.is_json() {
        let results = operations
            .iter()
            .zip(&done.results)
            .map(|(operation, outcome)| object(operation, outcome));
        printer.json(&json!({
            "succeeded": done.succeeded,
            "revision": done.header.revision,
            "results": results.collect::<Vec<_>>(),
        }))?;
    } else if !operations.is_empty() {
        let mut table = table(&["OPERATION", "KEY", "RESULT"], &[]);
        for (operation, outcome) in operations.iter().zip(&done.results) {
            let (verb, key) = named(operation);
            table.add_row([verb.to_owned(), escaped(key), outcome_text(outcome)]);
        }
        printer.bytes(table.to_string().as_bytes())?;
    }
    if done.succeeded {
        printer
            .note(&format!("all conditions hold; `then` ran at revision {}", done.header.revision));
        return Ok(());
    }
    let wrote = operations.iter().any(Operation::is_write);
    Err(Failure::Unmet {
        message: if operations.is_empty() {
            "a condition does not hold; nothing was changed".into()
        } else {
            format!("a condition does not hold; `else` ran at revision {}", done.header.revision)
        },
        applied: if wrote { Applied::Yes } else { Applied::No },
    })
}

fn read(file: &PathBuf) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    if file.as_os_str() == "-" {
        io::stdin().lock().take(MAX_FILE_BYTES + 1).read_to_end(&mut text)?;
    } else {
        File::open(file)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut text)?;
    }
    Ok(text)
}

fn named(operation: &Operation) -> (&'static str, &[u8]) {
    match operation {
        Operation::Get { key } => ("get", key),
        Operation::Set { key, .. }
        | Operation::SetHash { key, .. }
        | Operation::SetElements { key, .. } => ("set", key),
        Operation::Delete { key, .. } => ("delete", key),
        Operation::Increment { key, .. } => ("incr", key),
        Operation::Touch { key, .. } => ("touch", key),
    }
}

fn outcome_text(outcome: &BatchOutcome) -> String {
    match outcome {
        BatchOutcome::Get(got) => match &got.found {
            Some(found) => value_text(&found.value, found.hash.as_ref()),
            None => "(no such key)".into(),
        },
        BatchOutcome::Set(set) => format!("version {}", set.version),
        BatchOutcome::Delete(deleted) if deleted.deleted => "deleted".into(),
        BatchOutcome::Increment(sum) => sum.value.to_string(),
        BatchOutcome::Touch(touched) if touched.found => shown_ttl(touched.ttl),
        BatchOutcome::Delete(_) | BatchOutcome::Touch(_) => "(no such key)".into(),
    }
}

fn object(operation: &Operation, outcome: &BatchOutcome) -> Value {
    let (verb, key) = named(operation);
    let mut object = Map::new();
    object.insert("operation".into(), verb.into());
    put_bytes(&mut object, "key", key);
    match outcome {
        BatchOutcome::Get(got) => {
            object.insert("found".into(), got.found.is_some().into());
            if let Some(found) = &got.found {
                put_value(&mut object, &found.value, found.hash.as_ref());
                object.insert("version".into(), found.version.into());
            }
            if let Some(ttl) = got.ttl {
                object.insert("ttl_ms".into(), ttl_ms(ttl).into());
            }
        }
        BatchOutcome::Set(set) => {
            object.insert("version".into(), set.version.into());
        }
        BatchOutcome::Delete(deleted) => {
            object.insert("deleted".into(), deleted.deleted.into());
        }
        BatchOutcome::Increment(sum) => {
            object.insert("value".into(), sum.value.into());
            object.insert("version".into(), sum.version.into());
        }
        BatchOutcome::Touch(touched) => {
            object.insert("found".into(), touched.found.into());
            if let Some(ttl) = touched.ttl {
                object.insert("ttl_ms".into(), ttl_ms(ttl).into());
            }
        }
    }
    object.into()
}
