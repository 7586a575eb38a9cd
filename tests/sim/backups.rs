//! The judge of backups. One that completes is intact, has every write that was acknowledged before
//! it, and no half of a transaction. A restore of the last one brings its values back.

use std::{cell::RefCell, collections::BTreeMap, fs};

use larder::{
    backup::{BackupError, BackupSection, BackupValue, Decoder},
    proto::v1 as pb,
};

use super::{
    BALLAST, command_line,
    judges::{ATTEMPT, Step},
};
use crate::{
    harness::{Installation, Rpc, said, within},
    shards::{
        resp::{Redis, Reply},
        support::{A_WHILE, VALUE_BYTES, dump, endure, ensure, text},
    },
};

/// They have one hash tag, because each partition of a spread keyspace has its own moment.
const COUNTERS: [&str; 2] = ["{b}first", "{b}second"];

/// The key, and its value.
type StringKey = (String, Vec<u8>);

/// Increments both counters at once, and returns the sum. A late write cannot lower them.
async fn count(writer: &mut Redis) -> Option<u64> {
    let write = format!("MULTI\nINCR {}\nINCR {}\nEXEC", COUNTERS[0], COUNTERS[1]);
    let Reply::List(sums) = writer.try_all(&write).await?.pop()? else { return None };
    sums.first()?.to_string().parse().ok()
}

async fn download(admin: &Rpc) -> Option<Vec<u8>> {
    let request = within(2 * ATTEMPT, pb::BackupRequest::default());
    let mut chunks = admin.cluster().backup(request).await.ok()?.into_inner();
    let mut file = Vec::new();
    while let Some(chunk) = chunks.message().await.ok()? {
        file.extend_from_slice(&chunk.data);
    }
    (!file.is_empty()).then_some(file)
}

/// The strings of the keyspaces that nobody drops, each as `keyspace/key`.
fn strings(file: &[u8]) -> Result<Vec<StringKey>, BackupError> {
    let (mut decoder, mut keyspaces, mut found) = (Decoder::default(), Vec::new(), Vec::new());
    decoder.push(file);
    while let Some(part) = decoder.next_part()? {
        match part {
            BackupSection::Head(head) => keyspaces = head.keyspaces,
            BackupSection::Keys(keys) => {
                let name = keyspaces[keys.keyspace].name.as_str();
                if !["default", "1"].contains(&name) {
                    continue;
                }
                for one in keys.read()? {
                    if let BackupValue::String(value) = &one.value {
                        found.push((format!("{name}/{}", text(&one.key)), value.to_vec()));
                    }
                }
            }
        }
    }
    decoder.finish()?;
    Ok(found)
}

fn check(found: Vec<StringKey>, acknowledged: u64) -> Result<(), String> {
    let mut values = BTreeMap::new();
    for (key, value) in found {
        ensure(values.insert(key.clone(), value).is_none(), format!("{key} comes twice"))?;
    }
    for key in (0..BALLAST).map(|number| format!("default/key-{number:05}")) {
        let is_whole = values.get(&key).is_some_and(|value| value.len() == VALUE_BYTES);
        ensure(is_whole, format!("{key} is missing or cut"))?;
    }
    let [first, second] = COUNTERS.map(|key| {
        values.get(&format!("1/{key}")).and_then(|value| text(value).parse::<u64>().ok())
    });
    ensure(
        first == second && first >= Some(acknowledged),
        format!("the counters are {first:?} and {second:?} after {acknowledged}"),
    )
}

/// A complete backup replaces `last`.
pub async fn judge(writing: &str, admin: &Rpc, last: &RefCell<Vec<u8>>) -> Step {
    // A backup costs more than the steps of other judges.
    endure(A_WHILE).await;
    let mut writer = Redis::try_at(writing, "1").await?;
    let acknowledged = count(&mut writer).await?;
    let (_, file) = tokio::join!(count(&mut writer), download(admin));
    let file = file?;
    match strings(&file) {
        Ok(found) => {
            last.replace(file);
            Some(check(found, acknowledged))
        }
        // A node that stops may end the stream without an error, and the file then says so.
        Err(BackupError::Truncated { .. }) => None,
        Err(error) => Some(Err(error.to_string())),
    }
}

/// Restores two keyspaces under new names, and compares the keys that have no TTL.
pub async fn judge_restore(all: &Installation, file: &[u8]) -> Result<(), String> {
    let path = all.shards[0].home().join("last.backup");
    fs::write(&path, file).unwrap();
    let renames = ["--keyspace=default=restored-default", "--keyspace=1=restored-1"];
    let arguments = [&["restore", path.to_str().unwrap()][..], &renames].concat();
    let output = command_line::run(all, &arguments).await;
    ensure(output.status.success(), format!("the restore fails: {}", said(&output)))?;
    let mut restored = BTreeMap::new();
    for name in ["default", "1"] {
        for entry in dump(&all.at(0), &format!("restored-{name}")).await {
            restored.insert(format!("{name}/{}", text(&entry.key)), entry.value);
        }
    }
    let lasts = |key: &str| key.starts_with("default/key-") || key.starts_with("1/{b}");
    strings(file).unwrap().iter().filter(|(key, _)| lasts(key)).try_for_each(|(key, value)| {
        let is_equal = restored.get(key).is_some_and(|found| found == value);
        ensure(is_equal, format!("the restore has lost or changed {key}"))
    })
}
